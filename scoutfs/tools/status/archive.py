"""The archive section in the output of `scoutfs status` and `scoutfs archive status`.  Pure."""

from collections.abc import Iterator

from scoutfs.archive.files.bandwidth import UNLIMITED
from scoutfs.archive.files.orders import RESUME
from scoutfs.archive.jobs.status import NAMED_MAX, ArchiveStatus, age_text
from scoutfs.host.sizes import count_text, size_text


def archive_rows(found: ArchiveStatus) -> list[tuple[str, str]]:
    """Return (label, text) rows that describe an archive.  A volume with quotas but no archive has none."""

    def amount(*states: str) -> str:
        count = sum(found.files[state] for state in states)
        return f"{size_text(sum(found.bytes[state] for state in states))} in {count_text(count, 'file')}"

    if found.policy is None:
        return []
    missing = "nothing"
    if found.oldest_age is not None:
        missing = f"for {age_text(found.oldest_age)}: {found.oldest_path}; {amount('new', 'failed')} in all"
    counted = "still counting" if found.count_age is None else f"as of {age_text(found.count_age)} ago"
    audited = "none yet" if found.audit_age is None else f"{age_text(found.audit_age)} ago"
    verified = "not every copy has been verified yet"
    if found.verified_age is not None:
        verified = f"every copy was verified within the last {age_text(found.verified_age)}"
    rows = [
        ("Archive", found.policy.target + (found.worker and f", written by {found.worker}")),
        ("No copy", f"{missing} ({counted})"),
        ("Catalog", "not complete yet" if found.catalog_age is None else f"{age_text(found.catalog_age)} old"),
        ("Audit", f"{audited}; {verified}"),
        *((state.capitalize(), amount(state)) for state in ("copied", "offline")),
        *((state.capitalize(), amount(state)) for state in ("skipped", "lost", "conflict") if found.files[state]),
        *_target_rows(found),
        *(("Waiting", "{path} (user {uid}) for {for}".format_map(waiter)) for waiter in found.waiters[:NAMED_MAX]),
    ]
    if len(found.waiters) > NAMED_MAX:
        rows.append(("", f"and {len(found.waiters) - NAMED_MAX} more"))
    if found.has_key is not None:
        age = found.key_tried_age
        tried = "has never been tried" if age is None else f"was tried {age_text(age)} ago"
        rows.insert(1, ("Encrypted", f"the recovery key {tried}"))
    if found.recalled_bytes:
        rows.append(("Recalled", f"{size_text(found.recalled_bytes)} in the last hour"))
        for kind, shares in ("user", found.recalled_by_user), ("program", found.recalled_by_program):
            named = (f"{it[kind] or 'unknown'} ({size_text(it['bytes'])})" for it in shares[:NAMED_MAX])
            rows.append(("", f"{kind}s: {', '.join(named)}"))
    if found.requests:
        rows.append(("Requests", ", ".join(f"{count} {name}" for name, count in sorted(found.requests.items()))))
    return rows


def _target_rows(found: ArchiveStatus) -> Iterator[tuple[str, str]]:
    if found.stored_bytes:
        sizes = {name: size_text(size) for name, size in found.stored_bytes.items()}
        parts = "{current} current, {old_versions} old versions, {catalog} catalog, {overhead} overhead"
        yield "Target", f"{sizes['total']}: {parts.format_map(sizes)}"
    if found.policy and found.policy.bandwidth != UNLIMITED:
        now = f"{size_text(found.bandwidth_limit)}/s" if found.bandwidth_limit else UNLIMITED
        yield "Bandwidth", now + (f" now ({found.policy.bandwidth})" if "," in found.policy.bandwidth else "")
    if found.paused_age is not None:
        yield "Paused", f"for {age_text(found.paused_age)}; no file is copied or released until {RESUME}"
