# A TLS client of a cluster. SERVER exports /data with `layout` and `beside`, which are large enough for pNFS reads.
. /run/lab/tlshd.sh
named cache.example
trust_ca farm
address=$SERVER SERVER=cache.example
lines() { timeout 60 wc -l <"$1"; }

mount_nfs 4.2 /data /mnt/data xprtsec=tls
same "a file with a layout" 200000 "$(lines /mnt/data/layout)"
umount /mnt/data

SERVER=$address
mount_nfs 4.2 /data /mnt/clear
same "in the clear" "spoken to all" "$(cat /mnt/clear/spoken)"
SERVER=cache.example
mount_nfs 4.2 /data /mnt/data xprtsec=tls
check "beside a mount in the clear: it is encrypted" grep -q "/mnt/data .*xprtsec=tls," /proc/mounts
same "beside a mount in the clear: a file" 200000 "$(lines /mnt/data/beside)"
umount /mnt/data /mnt/clear
finish
