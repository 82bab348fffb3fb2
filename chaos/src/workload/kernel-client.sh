# A Linux client of a cluster. It uses a hard mount and runs the program below until it is signalled to stop.
mkdir -p /mnt/data
# As docs/pnfs.md recommends before Linux 6.3: time out an unresponsive node after three seconds instead of sixty.
mountpoint -q /sys || mount -t sysfs none /sys
echo 30 >/sys/module/nfs_layout_flexfiles/parameters/dataserver_timeo || echo "the module takes no timeout"
if [ "$TLS_NAME" ]; then
	. /run/lab/tlshd.sh
	named "$TLS_NAME"
	trust_ca farm
	SERVER=$TLS_NAME OPTIONS=$OPTIONS,xprtsec=tls
fi
case $OPTIONS in vers=3*) start_statd ;; esac
# The first connection may be refused while the balancer discovers its targets.
for _try in 1 2 3 4 5; do
	mount -t nfs -o "$OPTIONS,hard,timeo=600,retrans=2,nconnect=$NCONNECT" "$SERVER:/data" /mnt/data && break
	sleep 1
done
mountpoint -q /mnt/data || { echo "error mount"; exit 99; }
/usr/bin/python3 /run/lab/work.py
umount -l /mnt/data
finish
