# The prelude of every guest script. A check prints one line, `ok NAME` or `FAIL NAME: why`, and `finish` exits with the
# number of failed checks. It uses only dash and coreutils.
failures=0
LC_ALL=C
export LC_ALL

# Includes the guest's uptime, to show which checks are slow.
ok() {
	read -r _up _ </proc/uptime
	echo "ok $1 @$_up"
}

bad() {
	echo "FAIL $1: $2"
	failures=$((failures + 1))
}

short() { printf '%.200s' "$1"; }

# check NAME COMMAND…: the command must succeed.
check() {
	_name=$1
	shift
	if _said=$("$@" 2>&1); then ok "$_name"; else bad "$_name" "'$*' exited with $?: $(echo "$_said" | tail -n 5 | tr '\n' ' ')"; fi
}

# refused NAME PATTERN COMMAND…: the command must fail with a message that matches PATTERN.
refused() {
	_name=$1 _pattern=$2
	shift 2
	if _said=$("$@" 2>&1); then
		bad "$_name" "'$*' succeeded: $_said"
	elif echo "$_said" | grep -Eiq "$_pattern"; then
		ok "$_name"
	else
		bad "$_name" "'$*' said '$_said', not $_pattern"
	fi
}

# same NAME EXPECTED FOUND
same() {
	if [ "$2" = "$3" ]; then ok "$1"; else bad "$1" "expected '$(short "$2")', found '$(short "$3")'"; fi
}

# differ NAME ONE OTHER: neither may be empty.
differ() {
	if [ -n "$2" ] && [ -n "$3" ] && [ "$2" != "$3" ]; then ok "$1"; else bad "$1" "'$2' and '$3'"; fi
}

# as UID COMMAND…: as that user and the group of the same number, with no other groups.
as() {
	_id=$1
	shift
	setpriv --reuid "$_id" --regid "$_id" --clear-groups -- "$@"
}

# mount_nfs VERSION EXPORT DIRECTORY [OPTIONS]: exits the script if the mount fails.
mount_nfs() {
	mkdir -p "$3"
	_more=${4:+,$4}
	[ "$1" = 3 ] && _more="$_more,nolock,mountproto=tcp,mountport=${MOUNT_PORT:-${PORT:-2049}}"
	if ! mount -t nfs -o "vers=$1,proto=tcp,port=${PORT:-2049},timeo=100,retrans=3$_more" "$SERVER:$2" "$3"; then
		echo "FAIL mount of $2 with vers=$1: see above; nothing after it was tried"
		exit 99
	fi
}

# start_statd: starts the services that NFSv3 locks need.
start_statd() {
	mount -t tmpfs tmpfs /var/lib/nfs && mkdir -p /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind
	echo "nameserver 127.0.0.1" >/tmp/resolv.conf && mount --bind /tmp/resolv.conf /etc/resolv.conf
	rpcbind && rpc.statd -L
}

# await NAME: waits for the test to put a file of that name into this guest's directory.
await() {
	while [ ! -e "/run/lab/$1" ]; do sleep 0.05; done
}

# finish: ends the script with a summary line. The test requires that line, to detect a script that exits early.
finish() {
	echo "finished, $failures failed"
	exit "$failures"
}

