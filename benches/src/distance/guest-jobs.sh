# Runs each of $JOBS as user $USER_ID on a new mount, and prints the digest of its output and its time in milliseconds.
find /run/lab -name job.sh -o -name '*.py' | xargs cp -t /run
[ ! -f /run/lab/prepare.sh ] || sh /run/lab/prepare.sh
for job in $JOBS; do
	mount_nfs "$VERSION" "$EXPORT" /mnt/source "hard,noatime,timeo=600"
	echo "MARK ready $job"
	await "start-$job"
	began=$(date +%s%N)
	directory=$job
	[ "$job" != numpy ] || directory=import
	cd "/mnt/source/job=$directory" || exit 1
	as "$USER_ID" env TOOLS="${TOOLS:-}" sh /run/job.sh "$job" >/tmp/output || exit 1
	ended=$(date +%s%N)
	echo "MARK done $job $(md5sum </tmp/output | cut -c1-12) $(((ended - began) / 1000000))"
	cd / && umount /mnt/source
done
