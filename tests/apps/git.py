"""git: three hosts push to one bare repository, and fetch from it."""

import contextlib
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.apps.application import Application, Site, run
from tests.apps.programs import feeding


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
            _push(site, tree, token)
            _git(tree, "fetch", "--quiet")

        tree = _new_tree(site)
        site.repeat(store, pause=1.0)

    @contextlib.contextmanager
    def transaction(self, site: Site, token: str) -> Iterator[None]:
        """Hold a push in a hook of the repository, which runs while the lock file of the branch exists."""
        tree, hook, pipe = _new_tree(site), site.local / "reference-transaction", site.local / "pipe"
        hook.write_text(f'#!/bin/sh\n[ "$1" != prepared ] || cat {pipe}\n')
        hook.chmod(0o755)
        _git(tree, "config", "remote.origin.receivepack", f"git -c core.hooksPath={site.local} receive-pack")
        with feeding(pipe, lambda: _push(site, tree, token)):
            yield

    def check(self, site: Site) -> Iterable[str]:
        origin = site.shared / "origin"
        _git(origin, "fsck", "--strict", "--no-dangling", quiet=False)
        _git(origin, "repack", "-adq")
        return _git(origin, "log", "--all", "--format=%s").split()


def _new_tree(site: Site) -> Path:
    tree = site.local / site.new_token()
    _git(site.local, "init", "--quiet", tree)
    _git(tree, "remote", "add", "origin", site.shared / "origin")
    return tree


def _push(site: Site, tree: Path, token: str) -> None:
    (tree / token).write_text(f"{token}\n" * 1000)
    _git(tree, "add", token)
    _git(tree, "commit", "--quiet", f"--message={token}")
    _git(tree, "push", "--quiet", "origin", f"HEAD:refs/heads/{tree.name}")
    # By default git syncs neither loose objects nor references.  A sync of its last change covers all earlier ones.
    run("sync", site.shared / "origin/refs/heads")


def _git(directory: Path, *words: object, quiet: bool = True) -> str:
    settings = ("GIT_CONFIG_GLOBAL=/dev/null", "GIT_CONFIG_NOSYSTEM=1")
    identity = ("-c", "user.name=A", "-c", "user.email=a@example.org")
    return run("env", *settings, "git", "-C", directory, *identity, *words, quiet=quiet)
