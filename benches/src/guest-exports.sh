# A kernel NFS server with COUNT exports, a tenth of them nested. Each demands reserved ports and has one file.
modprobe -d /run/kmod nfsd || exit 97
mount -t nfsd nfsd /proc/fs/nfsd
mount -t tmpfs tmpfs /var/lib/nfs
mkdir -p /var/lib/nfs/v4recovery /run/rpcbind /mnt/filer
touch /var/lib/nfs/etab /var/lib/nfs/rmtab
: >/tmp/nfs.conf && mount --bind /tmp/nfs.conf /etc/nfs.conf
mount -t tmpfs tmpfs /mnt/filer && mkdir /mnt/filer/added && touch /mnt/filer/added/file
/usr/bin/python3 - "$COUNT" >/tmp/exports <<'PYTHON'
import ctypes, os, sys
count, MS_BIND = int(sys.argv[1]), 4096
print("/mnt/filer *(ro,secure,no_subtree_check,fsid=0)")
for number in range(count):
    path = f"/mnt/filer/v{number}" if number % 10 < 9 else f"/mnt/filer/v{number - 1}/nested"
    os.mkdir(path)
    open(f"{path}/file", "w").close()
    assert ctypes.CDLL(None).mount(path.encode(), path.encode(), None, MS_BIND, None) == 0
    print(f"{path} *(rw,secure,no_subtree_check,fsid={number + 2})")
PYTHON
mount --bind /tmp/exports /etc/exports
rpcbind
exportfs -a
rpc.mountd -p 20048
echo 2 >/proc/fs/nfsd/nfsv4gracetime
rpc.nfsd 8
echo Y >/proc/fs/nfsd/v4_end_grace
echo "MARK serving"
# mountd's CPU time during each measurement, in hundredths of a second.
before=0
for number in 1 2; do
  await mountd$number
  used=$(awk '{ print $14 + $15 }' "/proc/$(pidof rpc.mountd)/stat")
  echo "MARK mountd$number $((used - before))"
  before=$used
done
await add
mount --bind /mnt/filer/added /mnt/filer/added
exportfs -o rw,secure,no_subtree_check,fsid=1 '*:/mnt/filer/added'
echo "MARK added"
await never
