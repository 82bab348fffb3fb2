# One client creates and closes files, and a client of another node reads them when signalled. ROLE selects the side.
mount_nfs 4.2 /data /mnt/data
cd /mnt/data || exit 98

content() { printf 'this is file %d\n' "$1"; }

case $ROLE in
writer)
	for number in $(seq "$FILES"); do content "$number" >"made$number"; done
	echo "MARK closed"
	await changed
	same "the other client's append is visible" "$(content 1; echo more)" "$(cat made1)"
	;;
reader)
	echo "MARK ready"
	await closed
	same "sizes in a listing" 0 "$(find . -name 'made*' -size 0 | wc -l)"
	for number in $(seq "$FILES"); do same "file $number" "$(content "$number")" "$(cat "made$number")"; done
	echo more >>made1
	echo "MARK changed"
	;;
esac
cd / || exit 98
umount /mnt/data
finish
