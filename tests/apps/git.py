"""git: three hosts push to one bare repository, and fetch from it."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from tests.apps.application import Application, Site, run


class Git(Application):
    """Commits in local working trees.

    Each tree pushes to its own branch, because a crash leaves the lock file of a branch on any filesystem.
    """

    packages = ("git",)
    hosts = (0, 1, 3)

    def prepare(self, site: Site) -> None:
        _git(site.shared, "init", "--quiet", "--bare", "origin")

    def work(self, site: Site) -> None:
        def store(token: str) -> None:
            (tree / token).write_text(f"{token}\n" * 1000)
            _git(tree, "add", token)
            _git(tree, "commit", "--quiet", f"--message={token}")
            _git(tree, "push", "--quiet", "origin", f"HEAD:refs/heads/{tree.name}")
            run("sync", site.shared / "origin")  # by default git syncs neither loose objects nor references
            _git(tree, "fetch", "--quiet")

        tree = site.local / site.new_token()
        _git(site.local, "init", "--quiet", tree)
        _git(tree, "remote", "add", "origin", site.shared / "origin")
        site.repeat(store, pause=1.0)

    def check(self, site: Site) -> Iterable[str]:
        origin = site.shared / "origin"
        _git(origin, "fsck", "--strict", "--no-dangling", quiet=False)
        _git(origin, "repack", "-adq")
        return _git(origin, "log", "--all", "--format=%s").split()


def _git(directory: Path, *words: object, quiet: bool = True) -> str:
    settings = ("GIT_CONFIG_GLOBAL=/dev/null", "GIT_CONFIG_NOSYSTEM=1")
    identity = ("-c", "user.name=A", "-c", "user.email=a@example.org")
    return run("env", *settings, "git", "-C", directory, *identity, *words, quiet=quiet)
