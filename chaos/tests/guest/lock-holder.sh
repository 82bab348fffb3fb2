# Holds a lock, and appends numbered lines under it while the cluster loses its nodes.
mount_nfs 4.2 /data /mnt/data
exec 9>>/mnt/data/log
check "lock" flock 9
line=0
append() { # Linux fails a write under a lock that it has lost.
	line=$((line + 1))
	echo $line >&9 && sync /mnt/data/log || bad "write under the lock" "line $line"
}
for round in 0 1; do
	echo "MARK round $round"
	(await "replaced-$round" && touch "/tmp/replaced-$round") &
	while [ ! -e "/tmp/replaced-$round" ]; do append && sleep 0.1; done
	append
	echo "MARK continued $round"
	await "converged-$round"
done
echo "MARK lines $line"
await release
exec 9>&-
finish
