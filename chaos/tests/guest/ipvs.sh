# An IPVS director with the shipped configuration.
modprobe -d /run/kmod -a ip_vs ip_vs_rr || exit 97
sysctl -p /run/lab/sysctl.conf || exit 96
sed "s/192.0.2.10/$LAB_ADDRESS/; s/198.51.100/10.72.0/" /run/lab/keepalived.conf >/run/keepalived.conf
keepalived --dont-fork --check --log-console --use-file /run/keepalived.conf &
until [ "$(grep -c Masq /proc/net/ip_vs)" = 3 ]; do sleep 0.2; done
echo "MARK balancing"
wait
