# Applications that a Linux client runs in turn, alongside the operations that kernel_client.py times: a shared
# database, a git repository, a render job, and a multipart upload from several clients. A failed job prints
# `error TIME JOB: WHY`, or the `revoked` line of kernel_client.py if the database may have lost its lock. `jobs` counts
# successful jobs, and `spoilt` counts bytes that the cluster may have to read from the source again.
import contextlib, hashlib, os, sqlite3, struct, subprocess, time
from collections.abc import Callable

NUMBER, PLACE, KERNELS = (int(os.environ[name]) for name in ("NUMBER", "PLACE", "KERNELS"))
HOME = "/mnt/data/jobs"
PART = 256 << 10
PARTS = 8
# The time within which a lock must be available again after a node has failed.
LOCK_TIMEOUT = 120
# A client that has waited this long drops its locks and tries again. Over NFSv3, it gets no further lock beside a revoked one.
BUSY_TIMEOUT = 10
# A repository is checked and replaced after this many commits. The check opens every object, so at the end of a long run
# it would outlast the time that a client has to stop.
COMMITS_MAX = 200
# What SQLite makes of EIO under a revoked lock.
REVOKED = [f"SQLITE_IOERR_{call}" for call in ("READ", "WRITE", "FSYNC", "LOCK", "RDLOCK", "UNLOCK")]


class Failed(Exception):
    pass


def run(*command):
    done = subprocess.run(command, capture_output=True, text=True, timeout=600)
    if done.returncode:
        raise Failed(f"{' '.join(command[:4])} exited with {done.returncode}: {done.stderr.strip()[-200:]}")
    return done.stdout


class Database:
    """Pairs of clients insert into one table, which must finally contain every committed row."""

    def __init__(self):
        # The last clients use NFSv3, so this pairs them with NFSv4 clients.
        self.path, self.rows = f"{HOME}/database-{PLACE % ((KERNELS + 1) // 2)}", 0

    def open(self):
        base = sqlite3.connect(self.path, timeout=BUSY_TIMEOUT, isolation_level=None)
        base.execute("PRAGMA synchronous = FULL")
        return base

    def when_free(self, work: Callable[[sqlite3.Connection], None]) -> None:
        for left in reversed(range(LOCK_TIMEOUT // BUSY_TIMEOUT)):
            try:
                with contextlib.closing(self.open()) as base:
                    return work(base)
            except sqlite3.OperationalError as error:
                if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or not left:
                    raise

    def once(self):
        self.when_free(self.insert)
        return 3 * (64 << 10)

    def insert(self, base: sqlite3.Connection) -> None:
        base.execute("CREATE TABLE IF NOT EXISTS counted (who INTEGER, row INTEGER, PRIMARY KEY (who, row))")
        for _ in range(3):
            base.execute("BEGIN IMMEDIATE")
            # A COMMIT that has failed may have taken effect.
            base.execute("INSERT OR REPLACE INTO counted VALUES (?, ?)", (NUMBER, self.rows))
            base.execute("COMMIT")
            self.rows += 1

    def check(self):
        self.when_free(self.verify)

    def verify(self, base: sqlite3.Connection) -> None:
        found = base.execute("SELECT count(*), coalesce(max(row) + 1, 0) FROM counted WHERE who = ?", (NUMBER,)).fetchone()
        whole = base.execute("PRAGMA integrity_check").fetchone()[0]
        if found != (self.rows, self.rows) or whole != "ok":
            raise Failed(f"{found} of {self.rows} rows, {whole}")


class Repository:
    """A working copy with its repository on the mount."""

    def __init__(self):
        self.begin(0)

    def begin(self, generation: int) -> None:
        self.path, self.generation, self.commits = f"{HOME}/repository-{NUMBER}-{generation}", generation, 0

    def git(self, *arguments):
        return run("git", "-c", "safe.directory=*", "-c", "user.name=a kernel", "-c", "user.email=kernel@lab", "-C", self.path, *arguments)

    def once(self):
        if self.commits == COMMITS_MAX:
            self.check()
            self.begin(self.generation + 1)
        if not os.path.isdir(f"{self.path}/.git"):
            os.makedirs(self.path, exist_ok=True)
            self.git("init", "-q")
        for file in range(4):
            with open(f"{self.path}/file-{file}", "a") as text:
                text.write(f"line {self.commits}\n")
        self.git("add", ".")
        self.git("commit", "-q", "-m", f"commit {self.commits}")
        self.commits += 1
        return 64 << 10

    def check(self):
        if self.commits:
            self.git("fsck", "--strict")
            found = int(self.git("rev-list", "--count", "HEAD"))
            if found != self.commits or self.git("status", "--porcelain"):
                raise Failed(f"{found} of {self.commits} commits")


class Frames:
    """Every client reads the same scene in full, as renderers do at the start of a shot."""

    FILES = 24

    def __init__(self):
        self.scene = f"{HOME}/scene"

    def texture(self, file):
        return hashlib.sha512(str(file).encode()).digest() * 1024

    def once(self):
        os.makedirs(self.scene, exist_ok=True)
        made = 0
        for file in range(self.FILES):
            path = f"{self.scene}/texture-{file}"
            if not os.path.exists(path):
                # Other clients may create it concurrently. Replacing theirs would give its NFSv3 readers ESTALE.
                with open(f"{path}.{NUMBER}", "wb") as part:
                    part.write(self.texture(file))
                with contextlib.suppress(FileExistsError):
                    os.link(f"{path}.{NUMBER}", path)
                os.unlink(f"{path}.{NUMBER}")
                made += 64 << 10
        for entry in os.scandir(self.scene):
            name, _, rest = entry.name.partition("-")
            if rest.isdigit():
                with open(entry.path, "rb") as texture:
                    if texture.read() != self.texture(int(rest)):
                        raise Failed(f"{entry.name} has wrong content")
        return made

    def check(self):
        pass


class Upload:
    """Each client writes its parts of one file, and reads the whole file once all parts are present."""

    def __init__(self):
        self.round = 0

    def part(self, round, number):
        return struct.pack("<QQ", round, number) * (PART // 16)

    def once(self):
        path = f"{HOME}/upload-{self.round}"
        file = os.open(path, os.O_WRONLY | os.O_CREAT, 0o644)
        for number in range(PLACE, PARTS, KERNELS):
            os.pwrite(file, self.part(self.round, number), number * PART)
        os.fsync(file)
        os.close(file)
        os.close(os.open(f"{path}.done-{PLACE}", os.O_WRONLY | os.O_CREAT, 0o644))
        self.round += 1
        return PARTS * PART

    def check(self):
        """The last round for which all clients have written their parts."""
        names = set(os.listdir(HOME))
        for last in range(self.round - 1, -1, -1):
            if all(f"upload-{last}.done-{place}" in names for place in range(KERNELS)):
                with open(f"{HOME}/upload-{last}", "rb") as file:
                    if file.read() != b"".join(self.part(last, number) for number in range(PARTS)):
                        raise Failed(f"upload {last} is not what was written")
                return


def work(stop):
    """Runs the jobs in turn until signalled to stop, and then verifies their results."""
    jobs, done, spoilt = (Database(), Repository(), Frames(), Upload()), 0, 0

    def attempt(step, job):
        nonlocal done
        begun = time.time()
        try:
            result = step()
            done += 1
            return result or 0
        except (OSError, sqlite3.Error, Failed, subprocess.SubprocessError) as error:
            if getattr(error, "sqlite_errorname", None) in REVOKED:
                print(f"revoked write {begun:.6f} {time.time() - begun:.6f} {begun:.6f}", flush=True)
            else:
                print(f"error {time.time():.6f} {type(job).__name__}: {error}".replace("\n", " "), flush=True)
            return 0

    os.makedirs(HOME, exist_ok=True)
    while not stop():
        for job in jobs:
            if not stop():
                spoilt += attempt(job.once, job)
                time.sleep(0.5)
    for job in jobs:
        attempt(job.check, job)
    print(f"jobs {done} {spoilt}", flush=True)
