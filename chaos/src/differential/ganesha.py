"""NFS-Ganesha as the filer's second server. It has its own address and port mapper, and the paths of Linux's server."""

import subprocess
import sys
import threading
from pathlib import Path

import shell
from settings import FILER_ROOT, MOUNT_PORT, SQUASHING, Volume

_CONFIGURATION = Path("/tmp/ganesha.conf")
_READY = "NFS SERVER INITIALIZED"


def configuration(volumes: list[Volume]) -> str:
    sections = [
        f"NFS_CORE_PARAM {{ Protocols = 3, 4; MNT_Port = {MOUNT_PORT}; Enable_RQUOTA = false; }}",
        'NFSv4 { Graceless = true; Only_Numeric_Owners = true; RecoveryRoot = "/var/lib/nfs"; }',
    ]
    for number, volume in enumerate(volumes, 1):
        sections.append(
            f"EXPORT {{ Export_Id = {number}; Path = {FILER_ROOT}/{volume.name}; Pseudo = /{volume.name}; "
            f"Access_Type = RW; Squash = {SQUASHING[volume.squash][1]}; SecType = sys; FSAL {{ Name = VFS; }} }}"
        )
    return "\n".join(sections)


def start(address: str, text: str) -> None:
    """Returns when Ganesha serves the configuration `text`. Raises `RuntimeError` if it exits."""
    _CONFIGURATION.write_text(text)
    shell.add_network("ganesha", address)
    serve = f"exec ganesha.nfsd -F -L STDERR -f {_CONFIGURATION} -p /run/ganesha.pid"
    script = f"mount -t tmpfs tmpfs /run; {shell.START_LOCK_DAEMONS}; {serve}"
    # An NFSv4 client would take two servers with one host name for one.
    command = ["ip", "netns", "exec", "ganesha", "unshare", "--uts", "sh", "-ec", f"hostname ganesha; {script}"]
    log = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, errors="replace").stderr
    assert log
    lines = []
    for line in log:
        if _READY in line:
            threading.Thread(target=sys.stdout.writelines, args=(log,), daemon=True).start()
            return
        lines.append(line)
    raise RuntimeError(f"Ganesha did not start:\n{''.join(lines)}")
