# A client with a delegation reconnects to a different node each time. Another client's write must wait for the recall.
mount_nfs 4.2 /data /mnt/data
if [ "$ROLE" = writer ]; then
	echo "MARK ready"
	for round in 1 2; do
		await "connected$round"
		echo after >"/mnt/data/file$round"
		sync
		echo "MARK changed $round"
	done
	umount /mnt/data
	finish
fi
for round in 1 2; do
	same "file $round at first" before "$(cat "/mnt/data/file$round")"
	echo "MARK read $round"
	await "broken$round"
	# A reply prompts the client to bind its new connection to the session.
	for _ in 1 2 3; do stat -f /mnt/data >/dev/null && sleep 0.2; done
	echo "MARK connected $round"
	await "changed$round"
	same "file $round after the change" after "$(cat "/mnt/data/file$round")"
done
umount /mnt/data
finish
