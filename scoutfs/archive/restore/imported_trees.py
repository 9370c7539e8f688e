"""Projects and limits of the trees that a restore, an undelete or `scoutfs cp` puts on a volume (spec 08 §5)."""

import errno
from collections.abc import Iterable, Mapping

from scoutfs.api import MountedVolume, QuotaOwner, QuotaSource, Rule, ScoutfsError, limit_rule
from scoutfs.archive.files import quotas
from scoutfs.archive.files.lock_files import ROOT_INO
from scoutfs.archive.jobs import projects
from scoutfs.archive.jobs.projects import MIXED


class ImportedTrees:
    """Keeper of the projects of inodes that come from a source.  Methods raise ScoutfsError and OSError.

    The top of a tree gets its project before its contents are created, so that they inherit it.  The limits come last,
    because a tree may exceed them.

    rules: the source's quota rules; only directories that have a limit in them come back as trees
    is_aside: leave the limits that this volume has to the original trees, even to deleted ones
    is_whole: this volume replaces the source, so a tree that is here already may be one of the source's
    """

    def __init__(
        self, volume: MountedVolume, rules: Iterable[Rule], *, is_aside: bool = False, is_whole: bool = False
    ) -> None:
        self._volume = volume
        self._is_whole = is_whole
        self._rules: dict[int, list[Rule]] = {}
        for rule in rules:
            if project := projects.limited_project(rule):
                self._rules.setdefault(project, []).append(rule)
        self._own_rules = quotas.own_rules(volume)
        self._closed = projects.limited_projects(volume)
        """Projects whose directories take no inodes of other projects."""
        self.taken = set(self._closed if is_aside else ())
        """Projects that had a tree here before."""
        if self._closed or self._rules:
            volume.commit()
            self.taken.update(projects.tops(volume))
        self._tops: dict[int, tuple[int, list[Rule]]] = {}
        """For each tree of this run: {project here: (top directory, rules of the source to apply)}."""

    def enter(self, ino: int, xattrs: Mapping[bytes, bytes], *, may_clone: bool = True) -> int:
        """Prepare a directory, new or not, for its contents; return the project that they will inherit.

        xattrs: those that the directory has in the source
        may_clone: if its project has another top here, give it a new one with the same limits
        """
        if not (self._closed or self._rules):
            return 0
        found = projects.described(self._volume, ino)
        original = quotas.tree_project(xattrs)
        project = quotas.tree_project(found.xattrs)
        if ino == ROOT_INO or original not in self._rules:
            return found.inode.proj
        # The IDs of version 0.3.0 recur on other volumes, so one with other limits here belongs to something else.
        may_collide = project != original and original in self._closed and original not in projects.NEW_IDS
        if may_collide and not self._own_rules.issuperset(self._rules[original]):
            self.taken.add(original)
        is_other_tree = project != original and project in self._closed
        if not project:
            is_free = original not in self.taken and original not in self._tops
            if not (is_free or may_clone):
                return found.inode.proj
            project = original if is_free else projects.new_project()
            is_mixed = found.inode.size > 0 or MIXED in xattrs  # a directory has a size if it has entries
            self._volume.set_hidden(ino, projects.top_xattrs(project) | ({MIXED: b""} if is_mixed else {}))
        if found.inode.proj != project:
            self._volume.set_attributes(ino, project_id=project)
        if project != original:
            self._closed.add(project)
        self._tops[project] = ino, [] if is_other_tree else self._rules[original]
        return project

    def project_for(self, original: int, inherited: int) -> int:
        """Return the project to give an inode, or 0 if it must keep the one that it has inherited."""
        # Only a random ID proves that the tree here is the source's.  Those of version 0.3.0 are inode numbers.
        is_foreign = original in self.taken and not (self._is_whole and original in projects.NEW_IDS)
        return 0 if original == inherited or is_foreign or inherited in self._closed else original

    def finish(self) -> None:
        """Set the limits of the trees, and give their projects to the files that were in them before."""
        volume = self._volume
        limits = [
            limit_rule(QuotaOwner(QuotaSource.PROJ, project), rule.op, rule.limit)
            for project, (_, rules) in self._tops.items()
            for rule in rules
        ]
        quotas.add_missing(volume, limits)
        for project, (ino, _) in self._tops.items():
            top = volume.describe(ino)
            if top is None or MIXED not in top.xattrs:
                continue
            walk = projects.Walk(volume, project, None, lambda: None)
            walk.run(ino)
            if not walk.settle():
                advice = "stop the programs that write there, and run this command again"
                raise ScoutfsError(f"the limited tree of project {project} keeps changing: {advice}", errno.EBUSY)
            volume.set_hidden(ino, {MIXED: None})
        if self._tops:
            volume.commit()
