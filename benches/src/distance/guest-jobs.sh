# Runs each of $JOBS as user $USER_ID on a new mount, and prints its time in milliseconds.
cat >/run/job <<'END'
case $1 in
import) PYTHONPATH=$PWD python3 -B -c 'import pandas, scipy.stats' ;;
numpy) PYTHONPATH=$PWD python3 -B -c 'import numpy' ;;
compile)
	version=$(g++ -dumpversion) machine=$(g++ -dumpmachine)
	for header in regex thread filesystem; do
		echo "#include <$header>" | g++ -std=c++17 -E -nostdinc -Iinclude/c++/$version -Iinclude/$machine/c++/$version \
			-Igcc-include -Iinclude/$machine -Iinclude -x c++ - || exit 1
	done
	;;
status) GIT_OPTIONAL_LOCKS=0 git -c safe.directory='*' -c core.checkStat=minimal status --short ;;
walk) du -s scipy numpy pandas ;;
copy) tar -c linux | wc -c ;;
render) python3 -B /run/render.py ;;
esac
END
cp /run/lab/render.py /run
for job in $JOBS; do
	mount_nfs "$VERSION" "$EXPORT" /mnt/source "hard,noatime,timeo=600"
	echo "MARK ready $job"
	await "start-$job"
	began=$(date +%s%N)
	directory=$job
	[ "$job" != numpy ] || directory=import
	cd "/mnt/source/job=$directory" || exit 1
	as "$USER_ID" sh /run/job "$job" >/dev/null || exit 1
	echo "MARK done $job $((($(date +%s%N) - began) / 1000000))"
	cd / && umount /mnt/source
done
