"""All applications by name, in the order of their runs."""

import fcntl

from tests.apps.application import Application, Placement
from tests.apps.dovecot import Dovecot
from tests.apps.ganesha import Ganesha
from tests.apps.git import Git
from tests.apps.go import Go
from tests.apps.hdf5 import HDF5
from tests.apps.java import Java
from tests.apps.mappings import Linker, Memmap
from tests.apps.mariadb import MariaDB
from tests.apps.postgresql import PostgreSQL
from tests.apps.qemu import Qemu
from tests.apps.quiet import Quiet
from tests.apps.samba import PingPong, Samba
from tests.apps.sqlite import SQLite

APPLICATIONS: dict[str, Application] = {
    "quiet-flock": Quiet(fcntl.flock),
    "quiet-fcntl": Quiet(fcntl.lockf),
    "postgresql-bystander": PostgreSQL(Placement.BYSTANDER),
    "postgresql-moved": PostgreSQL(Placement.MOVED),
    "mariadb-bystander": MariaDB(Placement.BYSTANDER),
    "mariadb-moved": MariaDB(Placement.MOVED),
    "dovecot-maildir": Dovecot("maildir"),
    "dovecot-mdbox": Dovecot("mdbox"),
    "git": Git(),
    "go": Go(),
    "java": Java(),
    # these poll for their locks, so that one host can starve
    "sqlite": SQLite(Placement.ANYWHERE),
    "hdf5-writers": HDF5(Placement.ANYWHERE),
    "hdf5-bystander": HDF5(Placement.BYSTANDER),
    "memmap": Memmap(),
    "linker-lld": Linker("lld"),
    "linker-mold": Linker("mold"),
    "samba": Samba(),
    "ping_pong": PingPong(),
    "qemu": Qemu(),
    "ganesha": Ganesha(Placement.MOVED),
}
