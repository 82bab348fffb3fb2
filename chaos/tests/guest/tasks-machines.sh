# The machines of docs/tasks/, as namespaces of one guest, and stand-ins for the programs that manage real machines.
# Every Bash of the test reads this file, through BASH_ENV.

STATE=/run/machines

# ssh HOST COMMAND…: runs the command as root in that machine's namespaces.
ssh() {
	local holder
	read -r holder <"$STATE/$1/holder"
	shift
	nsenter --target "$holder" --net --uts --mount bash -o pipefail -c "cd /root; $*"
}

# start_node [OPTION…]: the node inherits a lock, which therefore lasts until it exits.
start_node() {
	(
		flock --nonblock 9 || exit 0
		setsid forebay serve --config /etc/forebay.toml "$@" </dev/null >>"$STATE/$HOSTNAME/log" 2>&1 &
		echo $! >"$STATE/$HOSTNAME/pid"
	) 9>"$STATE/$HOSTNAME/lock"
}

# stop_node SIGNAL: returns when the node has exited.
stop_node() {
	flock --nonblock "$STATE/$HOSTNAME/lock" true || kill "-$1" "$(<"$STATE/$HOSTNAME/pid")"
	flock "$STATE/$HOSTNAME/lock" true
}

systemctl() {
	case $* in
	'start forebay' | 'enable --now forebay') start_node ;;
	'stop forebay' | 'disable --now forebay') stop_node TERM ;;
	'restart forebay' | reboot) stop_node TERM && start_node ;;
	'restart autofs') setsid --wait automount ;;
	daemon-reload) ;;
	*) echo "the test lacks: systemctl $*" >&2 && return 1 ;;
	esac
}

journalctl() {
	[[ $* == '-u forebay -o cat' ]] && cat "$STATE/$HOSTNAME/log"
}

# The package restarts the node. The program stays the same.
apt-get() {
	[[ $* == 'install ./forebay-'*.deb ]] && systemctl restart forebay
}

# lose_machine: the node dies, and an empty machine with the same configuration takes its place. The floating
# addresses vanish with the old one.
lose_machine() {
	stop_node KILL && ip address flush dev eth0 to 10.0.0.16/28 && rm -rf /var/lib/forebay /var/cache/forebay
}
