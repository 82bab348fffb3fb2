# Increments a counter in a SQLite database until told to stop, on a mount without any options for locks.
start_statd
mkdir -p /mnt/data
check "mount" mount -t nfs -o "vers=$VERSION,hard,proto=tcp,$PORTS" "$SERVER:/data" /mnt/data
exec 9>>/mnt/data/turn
echo "MARK mounted"
await lock
check "blocking lock" flock 9
echo "MARK locked"
await unlock
case $END in
unlock) flock -u 9 ;;
# The announcement of a reboot, with the next state number.
reboot) check "sm-notify" sm-notify -d -f ;;
esac
python3 - <<'P' || bad "increments" "see above"
import os, sqlite3, time
db, count = sqlite3.connect("/mnt/data/db", timeout=300, isolation_level=None), 0
print("MARK counting", flush=True)
while not os.path.exists("/run/lab/stop"):
    db.execute("begin immediate")
    db.execute("update counter set n = n + 1")
    db.execute("commit")
    count += 1
    print("did", count, flush=True)
    time.sleep(0.3)
print("MARK total", count, flush=True)
P
finish
