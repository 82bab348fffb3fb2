# A client with write delegations keeps writing while its node is killed. Another client, at a third node,
# then reads everything.
mount_nfs 4.2 /data /mnt/data
cd /mnt/data || exit 98

case $ROLE in
writer)
	for number in $(seq "$FILES"); do echo "before $number" >"made$number"; done
	# Each close starts writeback, also that of a duplicated descriptor. So only cat has the file open.
	mkfifo /tmp/pipe
	cat /tmp/pipe >held &
	exec 3>/tmp/pipe
	echo "unsent" >&3
	sleep 1
	echo "MARK written"
	await killed
	for number in $(seq "$FILES"); do echo "after $number" >>"made$number"; done
	echo "also unsent" >&3
	exec 3>&-
	wait $!
	echo "new" >new
	echo "MARK closed"
	await changed
	same "the other client's append is visible" "$(printf 'before 1\nafter 1\nmore')" "$(cat made1)"
	;;
reader)
	echo "MARK ready"
	await closed
	for number in $(seq "$FILES"); do same "file $number" "$(printf 'before %d\nafter %d' "$number" "$number")" "$(cat "made$number")"; done
	same "the file that was open" "$(printf 'unsent\nalso unsent')" "$(cat held)"
	same "the file of the new node" new "$(cat new)"
	echo more >>made1
	echo "MARK changed"
	;;
esac
cd / || exit 98
umount /mnt/data
finish
