# Checks changes to files that another client has open, and the modes and names of new objects. The 4.2 and 4.1 mounts
# of one kernel are different clients to the server. OTHER_PORT is the server port for the second mount.
mount_nfs 4.2 /data /mnt/a
PORT=$OTHER_PORT
mount_nfs 4.1 /data /mnt/b
# The client itself caches attributes for three seconds.
own_window() { sleep 4; }

head -c 3000000 /dev/urandom >/mnt/a/open
old=$(md5sum </mnt/a/open)
mkdir /mnt/a/tree && cp /mnt/a/open /mnt/a/tree/open
exec 5</mnt/b/open 6</mnt/a/tree/open
head -c 4096 <&5 >/run/five && head -c 4096 <&6 >/run/six
echo new >/mnt/a/new && mv /mnt/a/new /mnt/a/open
check "rm -r of a directory in which another client has a file open" rm -r /mnt/b/tree
check "it is gone" test ! -e /mnt/b/tree
own_window
same "an open file stays readable after it is replaced" "$old" "$(cat /run/five - <&5 | md5sum)"
same "the replaced file keeps its size" 3000000 "$(stat -L -c %s /proc/self/fd/5 2>&1)"
same "a new open gets the replacement" new "$(cat /mnt/b/open)"
same "an open file stays readable after it is removed" "$old" "$(cat /run/six - <&6 | md5sum)"
exec 5<&- 6<&-

for name in kept replaced removed; do echo "$name" >/mnt/a/$name && ln /mnt/a/$name /mnt/a/$name.2 || exit 98; done
exec 5</mnt/b/kept.2 6</mnt/b/replaced.2 7</mnt/b/removed.2
links() { for fd in 5 6 7; do stat -L -c %h /proc/self/fd/$fd 2>&1; done | tr '\n' ' '; }
same "link counts" "2 2 2 " "$(links)"
echo new >/mnt/a/new && mv /mnt/a/new /mnt/a/replaced && rm /mnt/a/removed
own_window
same "link counts after another client's rename and remove" "2 1 1 " "$(links)"
exec 5<&- 6<&- 7<&-

cat >/run/readonly.py <<'PYTHON'
import os, sys
os.umask(0)
for mode in 0o444, 0o400, 0:
    for more in 0, os.O_EXCL:
        name = f"{sys.argv[1]}/{mode:o}-{more}"
        fd = os.open(name, os.O_CREAT | os.O_RDWR | more, mode)
        os.ftruncate(fd, 5000)
        os.write(fd, b"x" * 100)
        os.ftruncate(fd, 70)
        os.close(fd)
        assert os.stat(name).st_size == 70, name
PYTHON
mkdir -m 777 /mnt/a/readonly
for mount in a b; do
	check "$mount: an open keeps its access after chmod" as 1000 /usr/bin/python3 -S /run/readonly.py /mnt/$mount/readonly
	as 1000 rm -rf /mnt/$mount/readonly/0-0 /mnt/$mount/readonly/* 2>/dev/null
done

as 1000 sh -c 'umask 022; touch /mnt/a/inherits/file; mkdir /mnt/a/inherits/dir; mkfifo /mnt/a/inherits/fifo; touch /mnt/a/inherits/dir/file'
same "a default ACL overrides the umask" "664 775 664 664" "$(cd /mnt/a/inherits && stat -c %a file dir fifo dir/file | tr '\n' ' ' | sed 's/ $//')"
as 1000 sh -c 'umask 027; mkdir /mnt/a/plain; touch /mnt/a/plain/file'
same "without a default ACL the umask applies" "750 640" "$(stat -c %a /mnt/a/plain /mnt/a/plain/file | tr '\n' ' ' | sed 's/ $//')"

latin=$(printf 'caf\351')
mkdir /mnt/a/names && cd /mnt/a/names || exit 98
check "a name in Latin-1" sh -c 'echo x >"$0" && mkdir "$0.d" && ln -s "$0" "$0.l" && ln "$0" "$0.h" && mv "$0.h" "$0.m"' "$latin"
same "it is listed" 4 "$(ls /mnt/b/names | grep -ac '^caf')"
check "and removed" rm -r "/mnt/b/names/$latin" "/mnt/b/names/$latin.d"
cd / || exit 98

# A waiter retries after one second, then two, then four. The lock is released between the last two attempts,
# so a waiter that is not notified gets it 3.8 s late.
: >/mnt/a/lock
ls /mnt/b >/dev/null
flock /mnt/a/lock sh -c 'sleep 4.2; date +%s%N >/run/free' &
sleep 1
flock /mnt/b/lock date +%s%N >/run/taken
wait
late=$((($(cat /run/taken) - $(cat /run/free)) / 1000000))
check "a blocked lock is granted promptly after its release ($late ms)" test "$late" -lt 2500
finish
