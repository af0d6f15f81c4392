"""A temporary MariaDB or MySQL server, depending on which of them has the first ``mysqld`` on PATH."""

import getpass
import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pymysql

from tests.support.servers import Port, ServerMissing
from tests.support.waiting import until


def find_server() -> str:
    """Return the path of the server. Debian installs it in a directory that only root has on PATH."""
    path = os.pathsep.join([*os.get_exec_path(), "/usr/sbin"])
    program = shutil.which("mysqld", path=path) or shutil.which("mariadbd", path=path)
    if program is None:
        raise ServerMissing("no MariaDB: apt-get install mariadb-server")
    return program


def _answers(port: int, process: subprocess.Popen[bytes], log: Path) -> bool:
    assert process.poll() is None, log.read_text()
    try:
        pymysql.connect(host="127.0.0.1", port=port, user="root").close()
    except pymysql.OperationalError:
        return False
    return True


@contextmanager
def running_mysql() -> Iterator[str]:
    """Yield the address of a server: ``root@127.0.0.1:20123``."""
    program = find_server()

    with tempfile.TemporaryDirectory(prefix="coord-mysql-") as folder, closing(Port()) as port:
        log = Path(folder, "log")
        data = Path(folder, "data")
        data.mkdir()

        # A server that starts deletes the temporary tables in its `tmpdir`, even those of another server.
        command = [program, "--no-defaults", f"--user={getpass.getuser()}", f"--datadir={data}", f"--tmpdir={folder}"]
        options = [
            "--bind-address=127.0.0.1",
            f"--port={port.number}",
            f"--socket={folder}/socket",
            f"--secure-file-priv={folder}",
            "--innodb-flush-log-at-trx-commit=0",
        ]

        if "MariaDB" in subprocess.check_output([program, "--version"], text=True):
            options += ["--skip-grant-tables", "--innodb-log-file-size=8M"]  # it then starts in an empty directory
        else:
            subprocess.run([*command, "--initialize-insecure"], check=True)
            options += ["--mysqlx=0", "--skip-log-bin"]

        launcher = ["setpriv", "--pdeathsig=KILL"]  # the server exits with this process
        with log.open("w") as output, subprocess.Popen([*launcher, *command, *options], stderr=output) as process:
            try:
                until(lambda: _answers(port.number, process, log), "the database answers", seconds=60)
                yield f"root@127.0.0.1:{port.number}"
            finally:
                process.kill()
