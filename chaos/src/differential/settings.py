"""The volumes of a run: how the filer stores each, and how Forebay exports it."""

from dataclasses import dataclass, replace
from ipaddress import IPv4Address
from random import Random

# The longest attribute timeout of each policy in seconds, from docs/caching.md.
POLICY_TIMEOUTS = {"read-mostly": 3600, "close-to-open": 60, "strict": 0}
# An attribute timeout that a run can wait for several times.
SHORT_TIMEOUT = 2
NFS_PORT = 2049
# That of the filer. A node answers MOUNT at its NFS port.
MOUNT_PORT = 20048
# Who may use every export.
ACCESS = "*,rw,insecure"
# The directory of the filer that holds the volumes, and is its NFSv4 root.
FILER_ROOT = "/mnt"
# Each volume has two trees. The first is used through Forebay, and the second on a direct mount.
CACHED, DIRECT = "cached", "direct"
# How the filer squashes users, as Linux and as Ganesha spell it. With `node`, only Forebay's default squashes root.
SQUASHING = {
    "node": ("no_root_squash", "No_Root_Squash"),
    "none": ("no_root_squash", "No_Root_Squash"),
    "root": ("root_squash", "Root_Squash"),
    "all": ("all_squash,anonuid=1000,anongid=1000", "All_Squash; Anonymous_Uid = 1000; Anonymous_Gid = 1000"),
}
# What can happen to a whole volume. Such a volume has a single sequence.
EVENTS = ("read-only", "unexport", "mount", "removal")


@dataclass(frozen=True)
class Volume:
    """A file system of the filer, and its export."""

    name: str
    nodes: int = 1
    # The NFS version between node and filer.
    source: int = 4
    ignores_case: bool = False
    # Whether the NFSv4.1 clients use a second export, whose source is a directory of the first.
    has_alias: bool = False
    # Export options. Empty means the default.
    policy: str = ""
    actimeo: str = ""
    delegations: str = ""
    locks: str = ""
    connections: str = ""
    # `linux` or `ganesha`.
    server: str = "linux"
    # A key of `SQUASHING`.
    squash: str = "node"
    subtree_check: bool = False
    # If the clients mount a second tier with default options: the NFS version between that node and the export.
    tier: int = 0

    @property
    def effective_policy(self) -> str:
        return self.policy or "close-to-open"

    @property
    def max_timeout(self) -> int:
        return int(self.actimeo or POLICY_TIMEOUTS[self.effective_policy])

    @property
    def has_delegations(self) -> bool:
        return self.delegations != "off" if self.delegations else self.policy == "read-mostly"

    @property
    def speaks_nfs4(self) -> bool:
        """Whether every hop between a node and the filer does."""
        return 3 not in (self.source, self.tier)

    @property
    def keeps_open_files(self) -> bool:
        """Whether an NFSv4 open keeps a file that has lost its name. At Ganesha it does not."""
        return self.speaks_nfs4 and self.server == "linux" and not self.subtree_check

    @property
    def has_local_locks(self) -> bool:
        return self.locks == "local"

    def with_working_locks(self) -> "Volume":
        """Returns the volume with local locks if its source cannot hold any."""
        return replace(self, locks="local") if self.source == 3 else self

    def exports(self, filer: str) -> list[str]:
        """Returns the values of `forebay serve --export`."""
        url = f"nfs://{filer}/{self.name}" if self.source == 4 else f"nfs3://{filer}{FILER_ROOT}/{self.name}"
        named = {"policy": self.policy, "actimeo": self.actimeo, "delegations": self.delegations}
        named |= {"locks": self.locks, "connections": self.connections}
        options = f",{ACCESS}" + "".join(f",{name}={value}" for name, value in named.items() if value)
        options += ",no_root_squash" if self.tier or self.squash == "none" else ""
        alias = [f"/{self.name}-alias={url}/{CACHED}{options}"] if self.has_alias else []
        return [f"/{self.name}={url}{options}", *alias]

    def tier_export(self, node: str) -> str:
        """Returns the second tier's export, whose source is the export at `node`."""
        return f"/{self.name}={'nfs' if self.tier == 4 else 'nfs3'}://{node}:{NFS_PORT}/{self.name},{ACCESS}"


@dataclass(frozen=True)
class Addresses:
    filer: str
    standalone: str
    tier: str
    cluster: list[str]

    def source(self, volume: Volume) -> str:
        """Returns the address of the volume's server. Ganesha has the one after the second tier's."""
        return self.filer if volume.server == "linux" else str(IPv4Address(self.tier) + 1)

    def first_node(self, volume: Volume) -> str:
        """Returns a node that has the filer as the volume's source."""
        return self.standalone if volume.nodes == 1 else self.cluster[-1]


def choose_kernel(seed: int) -> str:
    """Returns the clients' kernel. Linux 6.12 runs on a slow emulated machine, so few seeds have it."""
    return "6.12" if seed % 10 == 0 else "6.1"


def choose_volumes(random: Random, seed: int) -> list[Volume]:
    """Returns the volumes of the timed sequences, none of which has the default options."""
    # With an hour, no timeout ends during the run, however slow the machine is.
    short, long = str(SHORT_TIMEOUT), "3600" if seed % 3 else ""
    nodes = random.sample([1, 3], 2)
    other_nodes = random.sample([1, 3], 2)
    policies = random.sample(list(POLICY_TIMEOUTS), 2)
    timeouts = ["" if policy == "strict" else short for policy in policies]
    volumes = [
        Volume("tools", nodes[0], 4 if seed % 4 else 3, policy="read-mostly", actimeo=long),
        Volume("assets", nodes[1], policy="read-mostly", actimeo=short, delegations=random.choice(["", "", "on"])),
        Volume("legacy", other_nodes[0], 3, random.random() < 0.3, policy=policies[0], actimeo=timeouts[0]),
        Volume("mixed", other_nodes[1], 4, random.random() < 0.6, random.random() < 0.5, policies[1], timeouts[1]),
    ]
    return [volume.with_working_locks() for volume in volumes]


def choose_ordered_volumes(random: Random) -> list[Volume]:
    """Returns the volumes of the ordered sequences. Their exports state only what the source requires."""
    sources = [
        Volume("nfs3", source=3),
        Volume("single", connections="1"),
        Volume("subtree", source=random.choice([4, 4, 3]), subtree_check=True),
        Volume("ganesha", source=random.choice([4, 4, 3]), server="ganesha"),
    ]
    nodes, squashing = random.sample([1, 1, 3, 3], 4), random.sample(["none", "root", "root", "all"], 4)
    return [
        Volume("default1", squash="root"),
        Volume("default3", nodes=3, squash="root"),
        *(replace(each, nodes=nodes.pop(), squash=squashing.pop()) for each in sources),
        Volume("remote", random.choice([1, 3]), squash="root", tier=random.choice([4, 4, 4, 3])),
    ]


def choose_event_volume(random: Random, event: str) -> Volume:
    """Returns the volume for one of `EVENTS`."""
    # These events must have their effect without the end of a timeout.
    actimeo = "" if event in ("read-only", "removal") else str(SHORT_TIMEOUT)
    policy = random.choice(["", "read-mostly"])
    volume = Volume(event, random.choice([1, 3]), random.choice([4, 4, 3]), policy=policy, actimeo=actimeo)
    return volume.with_working_locks()
