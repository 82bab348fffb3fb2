# The filer of a differential run: a kernel NFS server of NFSv3 and NFSv4, to which filer.py adds the volumes.
set -e
modprobe -d /run/kmod -a nfsd xfs
modprobe -d /run/kmod loop max_loop=32
mount -t nfsd nfsd /proc/fs/nfsd
mount -t tmpfs tmpfs /var/lib/nfs
mount -o remount,size=90% /tmp
mkdir -p /var/lib/nfs/v4recovery /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind
touch /var/lib/nfs/etab /var/lib/nfs/rmtab /tmp/empty
# Debian's configuration makes mountd ignore the groups that clients send, and the host's exports do not belong here.
for file in /etc/nfs.conf /etc/exports; do mount --bind /tmp/empty "$file"; done
# mountd must not wait for a name server.
echo 'hosts: files' >/tmp/nsswitch.conf
mount --bind /tmp/nsswitch.conf /etc/nsswitch.conf
# Without leases the server grants no delegations, so the direct mounts never answer from a cache.
echo 0 >/proc/sys/fs/leases-enable
rpcbind
rpc.statd --no-notify
exportfs -o ro,fsid=0,no_subtree_check '*:/mnt'
rpc.mountd -p 20048
echo 10 >/proc/fs/nfsd/nfsv4gracetime
rpc.nfsd 8
echo Y >/proc/fs/nfsd/v4_end_grace
echo Y >/proc/fs/lockd/nlm_end_grace
python3 -B /run/lab/main.py filer "$LAB_ADDRESS"
