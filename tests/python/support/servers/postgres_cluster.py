"""A real PostgreSQL server for tests, in a temporary folder on a free loopback port.

The server cannot run as root, so root starts it as an unprivileged user. A small shell supervises
it: when the test process exits for any reason, the shell's stdin closes, and it stops the server
and removes the folder. Invariant: no server or folder remains after `close()` or process exit.
"""

from __future__ import annotations

import itertools
import os
import shutil
import subprocess
import time
from pathlib import Path
from types import TracebackType
from typing import Any

from servers.server_places import free_port, is_in_memory, make_data, server_folder

_PROGRAMS = "UNANIMITY_TEST_POSTGRES"
"""Names a folder of server programs to use instead of the newest installed version."""

_START_SECONDS = 60.0
_IN_USE = "is still in use"
_WATCH = """
folder=$1; shift
"$@" >>"$folder/log" 2>&1 &
pid=$!; exec 2>/dev/null
read -r verb signal
if [ "$verb" = keep ]; then kill "-$signal" $pid; wait $pid; exit 0; fi
kill -QUIT $pid; wait $pid; rm -rf "$folder" &
"""


def find_postgres(program: str = "postgres") -> Path | None:
    """Return the newest installed version of a server program, or None."""
    chosen = Path(os.environ.get(_PROGRAMS, "/none")) / program
    if chosen.exists():
        return chosen
    versions = Path("/usr/lib/postgresql").glob("*/bin")
    numbered = [folder for folder in versions if folder.parent.name.isdigit()]
    for folder in sorted(numbered, key=lambda folder: int(folder.parent.name), reverse=True):
        if (folder / program).exists():
            return folder / program
    found = shutil.which(program)
    return Path(found) if found else None


class PostgresCluster:
    """A server with `max_prepared_transactions` and fsync on, without passwords on loopback."""

    def __init__(self, max_prepared_transactions: int = 64, **settings: str) -> None:
        self._settings = {
            "max_prepared_transactions": str(max_prepared_transactions),
            "fsync": "on",
            "listen_addresses": "127.0.0.1",
            **settings,
        }
        self._watch: subprocess.Popen[bytes] | None = None
        self._names = (f"test_{index}" for index in itertools.count())
        self._user = _unprivileged_user()
        self.folder = server_folder("pg")
        self.port = free_port()
        if self._user is not None:
            os.chown(self.folder, self._user.pw_uid, self._user.pw_gid)
        if is_in_memory(self.folder):
            # A larger cache would only hold second copies of pages.
            self._settings.setdefault("shared_buffers", "16MB")
        make_data(self._command("initdb")[-1], self.folder / "data", self._initialize)

    def __enter__(self) -> PostgresCluster:
        self.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self.close()

    def follow(self, primary: PostgresCluster) -> None:
        """Make it a standby of another server. Neither may have been started yet."""
        data = self.folder / "data"
        shutil.rmtree(data)
        subprocess.run(["cp", "-a", primary.folder / "data", data], check=True)
        with (data / "postgresql.auto.conf").open("a") as settings:
            place = f"host=127.0.0.1 port={primary.port} user=postgres"
            settings.write(f"primary_conninfo = '{place}'\n")
        (data / "standby.signal").touch()

    def start(self, **settings: str) -> None:
        """Start it on the same port and data, and wait until it accepts connections.

        The settings also apply to later starts.
        """
        if self._watch is not None:
            return
        self._settings.update(settings)
        places = {"port": str(self.port), "unix_socket_directories": str(self.folder)}
        server = self._command("postgres", "-D", str(self.folder / "data"))
        for key, value in {**self._settings, **places}.items():
            server += ["-c", f"{key}={value}"]
        deadline = time.monotonic() + _START_SECONDS
        while time.monotonic() < deadline:
            # Measured first, because the server may fail before this thread runs again.
            logged = len(self.log())
            self._watch = subprocess.Popen(
                ["sh", "-c", _WATCH, "watch", str(self.folder), *server],
                stdin=subprocess.PIPE,
                stdout=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,  # keep Ctrl-C from reaching the server
            )
            if self._wait_until_ready(self._watch, logged, deadline):
                return
            # After a kill, a new server cannot start until the old one's children have exited.
            self._end("QUIT")
        raise RuntimeError(f"the server did not start:\n{self.log()}")

    def stop(self) -> None:
        """Stops it as `pg_ctl stop -m fast` does, and keeps the data."""
        self._end("INT")

    def kill(self) -> None:
        """Kills it without a warning; the next start recovers from its log."""
        self._end("KILL")

    def restart(self) -> None:
        """Stops and starts it."""
        self.stop()
        self.start()

    def close(self) -> None:
        """Stops it and removes its folder."""
        if self._watch is not None:
            assert self._watch.stdin is not None
            self._watch.stdin.close()
            self._watch.wait()  # only for the server; its data is deleted in the background
            self._watch = None
        else:
            shutil.rmtree(self.folder, ignore_errors=True)

    def dsn(self, database: str = "postgres") -> str:
        """Return the DSN of a database."""
        return f"postgresql://postgres@127.0.0.1:{self.port}/{database}"

    def create_database(self, name: str | None = None, template: str = "template1") -> str:
        """Create a database, with a generated name by default, and return its name."""
        chosen = name if name is not None else next(self._names)
        # Copying files needs checkpoints, but in memory it takes less than half as long.
        version = int((self.folder / "data" / "PG_VERSION").read_text())
        strategy = "STRATEGY file_copy" if version >= 15 and is_in_memory(self.folder) else ""
        self._administer(f'CREATE DATABASE "{chosen}" TEMPLATE "{template}" {strategy}')
        return chosen

    def database_with(self, statement: str) -> str:
        """Create a database, run a statement in it, and return its DSN."""
        name = self.create_database()
        self.query(name, statement)
        return self.dsn(name)

    def query(self, database: str, text: str) -> list[list[str]]:
        """Run statements, and return all rows with their columns as strings; NULL is an empty
        string.
        """
        # Tests without a server also run where the driver is not installed.
        import psycopg

        rows = []
        try:
            with psycopg.connect(self.dsn(database), autocommit=True, client_encoding="utf8") as db:
                cursor = db.execute(text.encode())
                while result := cursor.pgresult:
                    for row in range(result.ntuples):
                        values = (result.get_value(row, it) for it in range(result.nfields))
                        rows.append([(it or b"").decode() for it in values])
                    if not cursor.nextset():
                        break
        except psycopg.Error as error:
            raise RuntimeError(f"the query failed:\n{error}") from None
        return rows

    def prepared(self) -> list[str]:
        """Return the global ids of the prepared transactions in all databases."""
        rows = self._administer("SELECT gid FROM pg_prepared_xacts ORDER BY gid")
        return [row[0] for row in rows]

    def log(self) -> str:
        """Return the server's log."""
        path = self.folder / "log"
        return path.read_text(errors="replace") if path.exists() else ""

    def _initialize(self) -> None:
        data = ("-D", str(self.folder / "data"))
        options = ("-A", "trust", "-U", "postgres", "-E", "UTF8", "--locale=C", "--no-sync")
        self._run("initdb", *options, *data)
        # This removes a quarter of the files that each new database copies.
        self._run("postgres", "--single", "-F", *data, "template1", input="VACUUM FULL\n")

    def _administer(self, statement: str) -> list[Any]:
        return self.query("postgres", statement)

    def _wait_until_ready(
        self, watch: subprocess.Popen[bytes], logged: int, deadline: float
    ) -> bool:
        status = self.folder / "data" / "postmaster.pid"
        while time.monotonic() < deadline and watch.poll() is None:
            try:
                lines = status.read_text().splitlines()
            except FileNotFoundError:  # a starting server removes its killed predecessor's file
                lines = []
            is_ready = len(lines) > 7 and lines[7].strip() in ("ready", "standby")
            if is_ready and self._answers():
                return True
            log = self.log()[logged:]
            # The start failed, because of the old server's children (its file then stays) or
            # otherwise.
            if _IN_USE in log or ("FATAL:" in log and not status.exists()):
                return False
            time.sleep(0.01)
        return False

    def _answers(self) -> bool:
        try:
            self.query("postgres", "SELECT 1")
        except RuntimeError:
            return False
        return True

    def _end(self, signal: str) -> None:
        if self._watch is None:
            return
        assert self._watch.stdin is not None
        try:
            self._watch.stdin.write(f"keep {signal}\n".encode())
            self._watch.stdin.close()
        except BrokenPipeError:
            pass
        self._watch.wait()
        self._watch = None

    def _command(self, program: str, *arguments: str) -> list[str]:
        path = find_postgres(program)
        if path is None:
            raise FileNotFoundError(f"PostgreSQL's {program} is not installed")
        command = [str(path), *arguments]
        if self._user is None:
            return command
        user = [f"--reuid={self._user.pw_uid}", f"--regid={self._user.pw_gid}", "--clear-groups"]
        return ["setpriv", *user, *command]

    def _run(self, program: str, *arguments: str, input: str = "") -> str:
        command = self._command(program, *arguments)
        done = subprocess.run(
            command, input=input, capture_output=True, text=True, cwd="/", check=False
        )
        if done.returncode != 0:
            raise RuntimeError(f"{program} failed:\n{done.stderr}")
        return done.stdout


class SharedCluster(PostgresCluster):
    """A server that no test stops. It keeps one session, because each costs a new process."""

    def __enter__(self) -> PostgresCluster:
        import psycopg

        # Autovacuum would keep visiting the databases of all finished tests.
        self.start(autovacuum="off")
        # The first session writes a cache of the catalog, which is then copied to new databases.
        self.query("template1", "SELECT 1")
        self._session = psycopg.connect(self.dsn(), autocommit=True, client_encoding="utf8")
        return self

    def close(self) -> None:
        self._session.close()
        super().close()

    def _administer(self, statement: str) -> list[Any]:
        cursor = self._session.execute(statement.encode())
        return cursor.fetchall() if cursor.description else []


def _unprivileged_user() -> Any:
    """Return the user that runs the server if we are root, and otherwise None."""
    if os.geteuid() != 0:
        return None
    # Windows, where the tests without a server run too, lacks this module.
    import pwd

    for name in ("postgres", "nobody"):
        try:
            return pwd.getpwnam(name)
        except KeyError:
            continue
    raise RuntimeError("neither a user 'postgres' nor 'nobody' exists to run the server as")
