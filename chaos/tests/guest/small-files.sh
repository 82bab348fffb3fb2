# Many small files in a directory. ROLE is `source`, the kernel server, or `client`, which reads through the cache.
if [ "$ROLE" = source ]; then
	modprobe -d /run/kmod nfsd || exit 97
	mount -t nfsd nfsd /proc/fs/nfsd
	mount -t tmpfs tmpfs /var/lib/nfs
	mkdir -p /var/lib/nfs/v4recovery /mnt/vol
	touch /var/lib/nfs/etab /var/lib/nfs/rmtab
	mount -t tmpfs tmpfs /mnt/vol
	mkdir /mnt/vol/set
	for number in $(seq 300); do seq "$number" $((number + number * number % 3000)) >"/mnt/vol/set/$number"; done
	exportfs -o rw,sync,no_root_squash,fsid=0 '*:/mnt/vol'
	rpc.mountd -V 4 2>/dev/null
	echo 10 >/proc/fs/nfsd/nfsv4gracetime
	rpc.nfsd -N 3 -V 4.1 -V 4.2 4
	sleep 11
	echo "MARK serving"
	await end
	finish
fi
mount_nfs 4.2 /data /mnt/data
# Opening files in listing order makes the cache prefetch the next ones in batches.
ls -l /mnt/data/set >/dev/null
wrong=''
for number in $(ls -U /mnt/data/set); do
	seq "$number" $((number + number * number % 3000)) | cmp -s - "/mnt/data/set/$number" || wrong="$wrong $number"
done
same "files with other content than at the source" "" "$wrong"
finish
