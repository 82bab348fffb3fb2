# A client of three nodes that have discovered the exports of filer.sh: over NFSv4 at /, and over NFSv3 at /three.
# PORTS are the nodes' NFS ports.
start_statd
member() { setpriv --reuid 1002 --regid 8 --clear-groups -- "$@"; }
# soon COMMAND…: retries for up to 30 s.
soon() {
	for _ in $(seq 60); do "$@" 2>/dev/null && return; sleep 0.5; done
	"$@"
}
# shellcheck disable=SC2086
set -- $PORTS
A=/mnt/a B=/mnt/b C=/mnt/c

# The line that users of Linux's server know: no ports, and no `nolock`.
plain() {
	mkdir -p "$2"
	mount -t nfs -o vers=3,nconnect=2,rsize=1048576,wsize=1048576,hard,timeo=600,retrans=2 "$SERVER:$1" "$2"
}
echo "MARK mounting"
check "NFSv3 mount before the source is up" plain /early /mnt/early
same "its files" far "$(cat /mnt/early/file)"
await discovered
PORT=$2 mount_nfs 4.2 / $A actimeo=1
PORT=$3 mount_nfs 3 /home $B actimeo=1
check "NFSv3 mount without options" plain /three/home $C

showmount -e --no-headers "$SERVER" >/tmp/exports
same "showmount lists the exports" "$COUNT" "$(grep -c '^/vol/' /tmp/exports)"
same "an excluded export is not listed" 0 "$(grep -c private /tmp/exports)"
check "a lock" flock -x $C/named true
same "every export has its own files" "$(seq "$COUNT")" "$(cat $A/vol/*/file | sort -n)"

for top in $A/home $B $C; do
	same "$top: a nested export" inner "$(cat "$top/deep/inner/file")"
	differ "$top: it is a file system of its own" "$(stat -c %d "$top/deep")" "$(stat -c %d "$top/deep/inner/.")"
	same "$top: the ACL admits the named user" secret "$(as 5 cat "$top/guarded")"
	refused "$top: the ACL excludes the group" denied member cat "$top/guarded"
done
refused "the way to a nested export cannot be renamed" denied mv $A/home/deep $A/home/elsewhere
refused "nor over NFSv3" denied mv $B/deep $B/elsewhere
same "a directory with a referral is listed" "away deep guarded named" "$(ls $A/home | paste -sd' ')"
same "a referral leads to its files" far "$(cat $A/home/away/file)"
same "also at another node" far "$(soon cat $B/away/file)"
same "a source whose path is a referral" far "$(cat $A/referred/file)"
check "mount below a directory that root cannot enter" plain /shows/one/shots /mnt/shots
same "its owner reads there" shot "$(as 1000 cat /mnt/shots/file)"

check "NFSv4 shows the ACL" sh -c "nfs4_getfacl $A/home/guarded | grep -q '^A::5:rw'"
check "NFSv3 shows the ACL of an NFSv4 source" sh -c "getfacl -cnp $B/guarded | grep -q '^user:5:rw'"
check "NFSv3 shows the ACL of an NFSv3 source" sh -c "getfacl -cnp $C/guarded | grep -q '^user:5:rw'"
check "cp -a" cp -a $B/guarded $B/copy
refused "the copy excludes the group" denied member cat $A/home/copy
echo open >$A/home/shared && chmod 600 $A/home/shared
check "nfs4_setfacl" nfs4_setfacl -a A::6:r $A/home/shared
same "another node admits the new user" open "$(as 6 cat $B/shared)"
check "setfacl" setfacl -x u:6 $B/shared
refused "the first node excludes the user again" denied as 6 cat $A/home/shared

same "owners that the source sends by name" "1:8" "$(stat -c %u:%g $A/home/named)"
check "chown at a source that requires names" chown 2:9 $A/home/named

seq 100000 >$A/home/original && seq 200000 300000 >$A/home/clone
differ "another node caches the target of a clone" "$(cksum <$A/home/original)" "$(cksum <$B/clone)"
check "clone" cp --reflink=always $A/home/original $A/home/clone
same "another node reads the clone" "$(seq 100000 | cksum)" "$(cksum <$B/clone)"

check "mount before the filehandles change" plain /moved /mnt/moved
same "its files" moved "$(cat /mnt/moved/file)"
umount /mnt/moved
echo "MARK change"
await changed
check "mount after the filehandles have changed" plain /moved /mnt/moved
same "its files again" moved "$(cat /mnt/moved/file)"
check "a new export is discovered" soon sh -c "showmount -e $SERVER | grep -q '^/later'"
same "and served without a remount" later "$(soon cat $A/later/file)"
check "a withdrawn export is removed" soon sh -c "! showmount -e $SERVER | grep -q '^/vol/1 '"
check "a changed referral is followed" soon grep -q later $B/away/file
finish
