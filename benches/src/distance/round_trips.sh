# Runs the job $1 in the working directory, in which each user has a directory with fresh files.
cd "$(id -u)" || exit 1
case $1 in
remove) rm -r files ;;
rename) perl -e 'rename $_, "$_.exr" or die for glob "files/*"' ;;
crowded) perl -e 'rename "files/$_", "files/$_.exr" or die for 1 .. $ARGV[0]' "$FILES" ;;
copy) cp -r /run/files . ;;
# NFS-Ganesha refuses the ACL that cp sets over NFSv3.
archive) cp -a /run/files . 2>/dev/null || diff -r /run/files files ;;
unpack) tar -c -C /run files | tar -x ;;
create) perl -e 'for $new (1 .. 10) { open F, ">files/new$new" or die; close F; stat "files/$_" or die for 1 .. $ARGV[0] }' "$FILES" ;;
links) ls -l files ;;
read) cat files/* ;;
reread) cat "../../job=read/$(id -u)"/files/* ;;
read*) cat image* | wc -c ;;
write*) head -c "$(echo "$1" | tr -dc 0-9)M" /dev/zero >image && dd if=image iflag=direct bs=1M status=none | wc -c ;;
scatter*)
	python3 -S -c '
import os, random
file = os.open("image0", os.O_RDONLY)
os.posix_fadvise(file, 0, 0, os.POSIX_FADV_RANDOM)
for page in random.Random(1).sample(range(os.fstat(file).st_size // 4096), int(os.environ["READS"])):
    os.pread(file, 4096, page * 4096)'
	;;
esac
