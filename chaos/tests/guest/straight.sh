# A client mounts one node and reads a large file from its stripe owners with pNFS.
# The file begins with a hole of HOLE bytes, and DIGEST is the digest of the rest. STRIPE is the length of a stripe.
mount_nfs 4.2 /data /mnt/data
from() { dd if=/mnt/data/large iflag=skip_bytes skip="$@" 2>/dev/null; }
same "a pNFS read returns the file's data" "$DIGEST" "$(from "$HOLE" bs=1M | sha256sum | cut -d ' ' -f 1)"
for offset in $(seq 0 "$STRIPE" $((HOLE - 1))); do from "$offset" bs=1 count=1; done >/tmp/hole
same "each stripe of the hole begins with a zero" "$((HOLE / STRIPE))" "$(tr -cd '\0' </tmp/hole | wc -c)"
same "a small file too" small "$(cat /mnt/data/small)"
cat /proc/self/mountstats | grep -E "pnfs|LAYOUT|GETDEVICE|^[[:space:]]*READ:"
dmesg | tail -n 5
echo "MARK read"
await changed
printf 'changed' | dd of=/mnt/data/large bs=1 seek=$((HOLE + 100000000)) conv=notrunc 2>/dev/null
same "a change is seen" changed "$(from $((HOLE + 100000000)) bs=7 count=1)"
check "unmount" umount /mnt/data
finish
