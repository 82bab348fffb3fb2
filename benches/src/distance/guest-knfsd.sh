# Linux's NFS server re-exports an NFSv3 mount of the source, with FS-Cache on an ext4 in memory.
modprobe -d /run/kmod -a nfsd cachefiles loop || exit 1
mount -t tmpfs none /var/lib/nfs
mount -t nfsd nfsd /proc/fs/nfsd
mount -o remount,size=1400M /tmp
mkdir -p /var/lib/nfs/v4recovery /mnt/disk /run/rpcbind
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
truncate -s 1300M /tmp/disk
mkfs.ext4 -qF -N 100000 /tmp/disk && mount -o loop /tmp/disk /mnt/disk || exit 1
echo 'dir /mnt/disk' >/run/cachefilesd.conf
cachefilesd -f /run/cachefilesd.conf -p /run/cachefilesd.pid || exit 1
mount_nfs 3 "$EXPORT" /mnt/export "$OPTIONS"
echo 8192 >"/sys/class/bdi/$(mountpoint -d /mnt/export)/read_ahead_kb"
rpcbind
exportfs -o rw,no_root_squash,no_subtree_check,insecure,fsid=0 '*:/mnt/export'
rpc.mountd -p "$MOUNT_PORT"
echo 1048576 >/proc/fs/nfsd/max_block_size
rpc.nfsd -V 3 -V 4.2 64 || exit 1
echo Y >/proc/fs/nfsd/v4_end_grace
echo "MARK serving"
await never
