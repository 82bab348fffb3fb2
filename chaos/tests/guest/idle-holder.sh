# A client with a delegation is idle while its node drains. Another client's write must still recall the delegation.
mount_nfs 4.2 /data /mnt/data
if [ "$ROLE" = writer ]; then
	echo "MARK ready"
	await drained
	echo after >/mnt/data/file
	sync
	echo "MARK changed"
else
	same "the file at first" before "$(cat /mnt/data/file)"
	echo "MARK read"
	await changed
	same "the file after the change" after "$(cat /mnt/data/file)"
fi
umount /mnt/data
finish
