# The client of containers.py. It keeps its mounts and a lock while all containers restart.

# After a mismatch, the first bytes that differ and a second read show which side is wrong, and whether it stays wrong.
read_large() {
	echo 3 >/proc/sys/vm/drop_caches
	differences=$(cmp -l /run/lab/source/large /mnt/tools/large 2>&1 | head -n 100000)
	[ "$differences" ] || return 0
	echo "$(echo "$differences" | wc -l) differences:" $(echo "$differences" | head -n 16)
	echo 3 >/proc/sys/vm/drop_caches
	cmp /run/lab/source/large /mnt/tools/large && echo "a second read is correct"
	return 1
}

mount_nfs 4.1 /tools /mnt/tools
check "NFSv4 read" read_large
for pod in $PODS; do
	mkdir "/mnt/$pod"
	# Without port options, the client needs the port mapper.
	check "NFSv3 mount of $pod" mount -t nfs -o vers=3,nolock "$pod:/tools" "/mnt/$pod"
	check "NFSv3 read from $pod" cmp /run/lab/source/small "/mnt/$pod/small"
	umount "/mnt/$pod"
done
exec 9>>/mnt/tools/log
check "lock" flock 9
for signal in $SIGNALS; do
	echo "MARK before $signal"
	await "$signal"
	check "read after $signal" read_large
	# Linux fails a write under a lock that it has lost.
	check "write after $signal" sh -c "echo $signal >&9 && sync /mnt/tools/log"
done
finish
