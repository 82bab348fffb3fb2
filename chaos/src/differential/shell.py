"""Runs a step's shell command as a user, at the filer or on a client."""

import errno
import os
import subprocess
from shlex import quote

import content
from script import GROUPS

# The texts of all errno values, and what dash says instead.
_REASONS = [*sorted({os.strerror(number) for number in errno.errorcode}), "Directory nonexistent", "can't cd"]
# The status monitor must not wait for a name server.
START_LOCK_DAEMONS = (
    "echo 'hosts: files' >/tmp/nsswitch.conf; mount --bind /tmp/nsswitch.conf /etc/nsswitch.conf; "
    "mount -t tmpfs tmpfs /var/lib/nfs; mkdir -p /var/lib/nfs/sm /var/lib/nfs/sm.bak /run/rpcbind; "
    "rpcbind; rpc.statd --no-notify"
)
_END = "END OF COMMAND "

# Each user's shells that wait for a command. Starting a program is the most expensive thing that a guest does.
_idle: dict[int, list[subprocess.Popen[bytes]]] = {user: [] for user in GROUPS}


def run(command: str, user: int, directory: str, name: bytes = b"") -> tuple[int, str]:
    """Returns the exit status and the output. `name` becomes `$F`."""
    content.provide(command)
    try:
        shell = _idle[user].pop()
    except IndexError:
        shell = _start(user)
    assert shell.stdin and shell.stdout
    variables = f"F={quote(os.fsdecode(name))} G={quote(os.fsdecode(name.swapcase()))}"
    subshell = f"(set -e; cd -P {quote(directory)}; {command}) </dev/null"
    shell.stdin.write(os.fsencode(f'{variables}; eval {quote(subshell)}; echo "{_END}$?"\n'))
    shell.stdin.flush()
    output = ""
    for line in shell.stdout:
        text, end, status = line.decode("ascii", "backslashreplace").partition(_END)
        output += text
        if end:
            _idle[user].append(shell)
            return int(status), output
    raise RuntimeError(f"the shell ended at {command!r}: {output}")


def _start(user: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        ["setpriv", f"--reuid={user}", f"--regid={GROUPS[user]}", "--clear-groups", "sh"],
        cwd="/",
        env={"PATH": os.environ["PATH"], "LC_ALL": "C", "D": str(content.POOL)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )


def check(command: str) -> None:
    """Runs a command that sets up the run, and raises `RuntimeError` if it fails."""
    status, output = run(command, 0, "/")
    if status:
        raise RuntimeError(f"{command!r} exited with {status}: {output}")


def add_network(name: str, address: str) -> None:
    """Creates a network namespace that has a further address of the guest's /24 network."""
    check(
        f"modprobe -d /run/kmod ipvlan; ip netns add {name}; "
        f"ip link add {name}0 link eth0 netns {name} type ipvlan mode l2; "
        f"ip -n {name} address add {address}/24 dev {name}0; ip -n {name} link set {name}0 up; "
        f"ip -n {name} link set lo up"
    )


def outcome(status: int, output: str) -> str:
    """Returns the status and the errno texts in the output, without the paths and random names around them."""
    return ", ".join([f"exit {status}", *(reason for reason in _REASONS if reason in output)])


def reason(line: str) -> str:
    """Returns the errno text in a tool's message, or else the message without its paths."""
    words = (word for word in line.split() if "/" not in word)
    return next((reason for reason in _REASONS if reason in line), " ".join(words))
