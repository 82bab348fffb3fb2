# Checks common file operations on one mount. SERVER exports /data, with a directory `crowd` of 10,000 entries.
mount_nfs 4.2 /data /mnt/new
mount_nfs 4.1 /data /mnt/old
cold() { echo 3 >/proc/sys/vm/drop_caches; }

cd /mnt/new || exit 98
head -c 30000000 /dev/urandom >/tmp/big
check "cp of 30 MB" cp /tmp/big big
for mount in new old; do
	cold
	check "$mount: the copy is identical" cmp /tmp/big "/mnt/$mount/big"
done
for size in 1 17 4095 4097 70001 1048577; do
	head -c "$size" /tmp/big >"part-$size"
	cold
	check "$size bytes read back" sh -c "head -c $size /tmp/big | cmp - part-$size"
done
rm -f part-*

truncate -s 9000000 holes
printf middle | dd of=holes bs=1 seek=5000001 conv=notrunc status=none
cold
same "a sparse file reads back intact" "9000000 middle" "$(wc -c <holes) $(tr -d '\000' <holes)"
check "cp of a sparse file" sh -c 'cp --sparse=always holes copy && cmp holes copy'

cat >/tmp/map.py <<'PYTHON'
import mmap, sys
with open(sys.argv[1], "r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
    memory[1000000:1000006] = b"mapped"
    memory.flush()
PYTHON
check "mmap" /usr/bin/python3 -S /tmp/map.py big
cold
same "mmap writes reach the file" mapped "$(tail -c +1000001 /mnt/old/big | head -c 6)"

export HOME=/tmp
git config --global user.name Lab && git config --global user.email lab@example.com && git config --global init.defaultBranch main
git init -q first && (cd first && seq 40 | while read -r n; do seq "$n" >"file-$n"; done && git add . && git commit -q -m First)
check "git clone" git clone -q --no-hardlinks first second
cold
check "git fsck" git -C second fsck --strict
same "git status" "" "$(git -C second status --porcelain)"

same "SQLite" "1000|ok" "$(sqlite3 db 'create table t(x); begin; with recursive n(x) as (select 1 union all select x+1 from n where x<1000) insert into t select x from n; commit;
	select count(*) || "|" || (select * from pragma_integrity_check) from t' 2>&1)"

echo before >open
exec 5<open
echo after >new && mv new open
same "an open file stays readable after it is replaced" "before after" "$(cat <&5) $(cat open)"
exec 5<&-

check "an extended attribute" setfattr -n user.colour -v blue open
same "the extended attribute reads back" blue "$(getfattr --only-values -n user.colour open 2>&1)"
same "10,000 names" 10000 "$(ls crowd | wc -l)"
same "and each of them is a file" 10000 "$(find crowd -type f | wc -l)"
check "all of it can be removed" rm -r first second big copy holes open db
cd / && check "umount" umount /mnt/new /mnt/old
finish
