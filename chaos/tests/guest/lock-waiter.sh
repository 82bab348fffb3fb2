# Waits for the lock of lock-holder.sh.
mount_nfs 4.2 /data /mnt/data
exec 9>>/mnt/data/log
refused "the lock is held" '^$' flock -n 9
echo "MARK waiting"
check "lock" flock 9
check "write under the lock" sh -c "echo waiter >&9 && sync /mnt/data/log"
finish
