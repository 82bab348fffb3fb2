# Runs the job $1 in the working directory.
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
