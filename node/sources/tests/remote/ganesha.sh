#!/bin/bash
# Runs the real-server tests of a test program against NFS-Ganesha, in namespaces that end with this script.
#   ganesha.sh TEST-PROGRAM
set -euo pipefail
(($$ == 1)) || exec unshare --net --mount --pid --fork --kill-child "$0" "$@"
program=$1 home=$(mktemp -d)
trap 'status=$?; ((status == 0)) || cat "$home/log"; rm -rf "$home"' EXIT
mkdir "$home/export" "$home/recovery"
ip link set lo up
# Ganesha cannot bind even the loopback address unless another interface has an address.
ip link add lan up type bridge
ip addr add 10.71.0.1/24 dev lan
cat >"$home/conf" <<CONF
NFS_Core_Param { Protocols = 3, 4; Bind_addr = 127.0.0.1; NFS_Port = 12049; MNT_Port = 12048; Enable_NLM = false;
    Enable_RQUOTA = false; }
NFSv4 { RecoveryRoot = "$home/recovery"; Lease_Lifetime = 5; Grace_Period = 5; Only_Numeric_Owners = true; }
EXPORT { Export_Id = 1; Path = "$home/export"; Pseudo = /data; Squash = No_Root_Squash; SecType = sys; Protocols = 3, 4;
    Transports = TCP; Access_Type = RW; FSAL { Name = VFS; } }
CONF
# Ganesha does not start unless it can register with rpcbind, whose socket is in /run.
mount -t tmpfs tmpfs /run
mkdir /run/rpcbind /run/ganesha
rpcbind -f &
until rpcinfo -p >/dev/null 2>&1; do sleep 0.1; done

start() {
	rm -f "$home/log"
	ganesha.nfsd -F -L "$home/log" -N NIV_EVENT -f "$home/conf" -p "$home/pid" &
	server=$!
	until grep -qs 'NOT IN GRACE' "$home/log"; do kill -0 $server && sleep 0.1 || exit; done
}

run() { "$program" --ignored --nocapture --exact "$1" | awk '{ print } / 1 passed/ { ran = 1 } END { exit !ran }'; }

start
# The ports come from the port mapper, from probing, and from the configuration, in that order.
for ports in : 12049: 12049:12048; do
	FOREBAY_TEST_NFS3=127.0.0.1:$ports:$home/export run nfs3_source::real::all_methods_work_against_real_server
done
export FOREBAY_TEST_NFS4=127.0.0.1:12049:/data
run nfs4_source::real::all_methods_work_against_real_server
run nfs4_source::real::a_real_server_restarts_under_load &
load=$!
until compgen -G "$home/export/lane-*" >/dev/null; do sleep 0.1; done
kill -9 $server
wait $server || true
start
wait $load
