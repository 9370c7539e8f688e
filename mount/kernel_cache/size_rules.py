"""The rules that keep the kernel's size of an open file right (kernel-caches §6).  Code cites them as "rule NAME".

`kernel_size` decides by them, and explains *growth*, *probe* and *gap*.  `file_size` carries out its decisions, and
`replies` and `writes` apply them to each kind of reply.  Each rule ends with what programs would see without it.

exact_attributes
    The kernel ignores the attributes of an open file unless it has that size.  Otherwise: a stale size.
padding_waits
    A page with padding waits until the kernel's size cannot exceed the file's, nor a size from which it may yet clear.
    Otherwise: wrong bytes.
data_waits
    A page with data past the kernel's size waits for growth.  Otherwise: zeros on the volume.
answer_then_drop
    If growth is blocked, perhaps on that page, it is answered, and dropped afterwards.  Otherwise: EINTR; wrong bytes.
setter_first
    Growth waits for the caller of a SETATTR.  Otherwise: wrong bytes.
shrink_before_setattr
    A smaller size precedes the reply to a SETATTR that is no truncate.  Otherwise: an early EOF.
grow_before_set
    A greater size precedes the reply to a truncate or `fallocate`.  Otherwise: EINTR; wrong bytes.
hide_extension
    A direct write counts only when the old last page is gone.  Otherwise: wrong bytes.
lock_out_writers
    Beside a cached writer, the size changes under the inode lock.  Otherwise: zeros on the volume.
caller_holds_lock
    A GETATTR counts as that lock if `/proc` shows its caller in `lseek`, `fsetxattr`, `fremovexattr` or `futimens` on
    this very file.  Its reply waits for probes.  Otherwise: a wrong size; zeros on the volume.
same_size_probe
    A probe may give the size that the kernel already has, even during a write.  Otherwise: ESTALE after a `chmod` on
    another node, while a write waits for offline data.
changer_holds_lock
    A pending SETATTR or `fallocate` counts as that lock, and its reply waits for growth.  Otherwise: two mounts that
    extend wait for each other.
late_growth
    If the inode lock is not granted in time, the node raises the size without it, unless the last page is being read,
    or was 20 ms ago.  Otherwise: a wrong size; zeros on the volume.
last_page_chances
    After 16 READs of that page, the holder is no writer that waits for it.  Otherwise: a wrong size.
drop_refills
    A cached write drops the pages that others have read since an invalidation or growth.  Otherwise: wrong bytes.
probe_again
    While a write may be unfinished, each request for the size probes again.  Otherwise: a wrong size.
reader_grace
    Growth waits for the readers of dropped pages.  Linux itself drops pages at the end of a direct write or a punch, so
    the next cached write waits too.  Otherwise: wrong bytes.
drop_before_growth
    Growth waits until pages that were answered too early are dropped.  Otherwise: wrong bytes.
drop_before_truncate
    An extending truncate waits for that before it changes anything.  Otherwise: wrong bytes.
one_step_at_a_time
    Growth waits for a probe that has given a size; the reply to a SETATTR waits for growth.  Otherwise: EINTR; a wrong
    size.
probe_caps_growth
    Growth counts only up to the size that a probe has given meanwhile.  Otherwise: a wrong size.
write_awaits_probe
    The reply to a direct write waits for such a probe.  Otherwise: a lost store to a mapping.
probe_spares_write
    A probe gives no size while a write may have raised the kernel's.  Otherwise: SIGBUS.
stale_readback
    The size that a probe has read does not count against a later write.  Otherwise: a wrong size.
probe_lowers_cut
    A probe lowers the size from which a pending SETATTR may clear.  Otherwise: wrong bytes on the volume.
grow_before_probe
    If the kernel's size may be less or greater than the file's, it grows before a probe.  Otherwise: the size does not
    shrink.
move_voids_probe
    A lock move makes the kernel ignore the size that a probe has given.  Otherwise: an early EOF.
owed_growth
    After an announcement that the kernel has missed, no page is answered before growth.  Otherwise: a lost store to a
    mapping.
misplaced_append
    Before the reply to an append from a stale size, a direct one drops all pages, and a cached one its own.  Otherwise:
    zeros past EOF; wrong bytes.
repeat_fallocate
    `fallocate` repeats if another mount has truncated the file before the reply.  Otherwise: wrong bytes.
overtaken_write
    A direct write that a truncate or a probe has overtaken may be asynchronous, and then does not raise the kernel's
    size.  Otherwise: a wrong size; SIGBUS; EINTR.
append_holds_size
    Growth needs the inode lock while a cached append is pending, and for 0.5 s afterwards.  So an append from a stale
    size does not wait for its own announcement.  Otherwise: wrong bytes; two nodes that append wait for each other.
"""
