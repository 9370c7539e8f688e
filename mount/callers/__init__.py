"""Everything that the node reads in /proc about the programs that call it.

A FUSE request names the calling thread, its user and its group.  It does not say which system call is behind it, or
what the thread does after the reply.  The node infers that from /proc, and so relies on details of Linux that no
interface promises.  CONTRIBUTING.md#code says when another guess is justified.

/proc is silent about a thread outside the node's PID namespace, whose requests carry the thread ID 0.  The questions
marked * also need the right to trace the thread, which for another user's takes CAP_SYS_PTRACE, and which Yama can deny
even to root.  Without an answer, the node prefers a delay or an error to a loss.

    question                                  who asks                  assumed if /proc is silent

    Coherence
  * Does this GETATTR hold the inode lock?    kernel_cache.file_size    no: after a remote shrink, it can wait for
                                                                        seconds and then return the old size
    Has a reader run since its reply?         kernel_cache.file_size    no: growth waits for the whole grace period
    Has a split append sent its second half?  kernel_cache.pages        no: the lock waits for it, for up to a second
    Has a caller left its system call?        kernel_cache.file_size,   yes, after a fixed time
                                              kernel_cache.pages
  * Is this truncate only Linux's cleanup     kernel_cache.replies      yes, if its size is the cached one: it fails
    after a failed direct write?                                        with EAGAIN rather than change the size
  * Has a reader a writable mapping?          handlers.backed_pages     yes: on a full volume, reading a hole can fail
  * Is it prefaulting a refused page?         handlers.backed_pages     no: it is not killed, and keeps retrying

    Offline files
  * Which threads does a waiter block?        handlers.staging,         none: the waiter does not give way
                                              blocking_waiters
  * Is this GETXATTR part of a truncate?      handlers.staging          no: the truncate waits under the inode lock
  * Who else needs a page that has failed?    handlers.staging          nobody: their next READ waits again
  * Does this OPEN have O_TRUNC?              handlers.staging          no: with `norecall`, it fails
    Which program is waiting?                 ioctl.recalls             none: the status shows it as unknown

    Load
    Which program causes load?                control.caller_load       none: `scoutfs top` shows its user and parent

    Waits and file locks
    Has the caller been killed?               session.inflight          no: its request keeps waiting
    Has the thread exited?                    session.inflight,         no, but F_GETLK reports a stand-in for it
                                              file_locks
  * Is it an OFD lock, or relative to EOF?    file_locks.arguments      a POSIX lock, on the range that Linux computed

    After a fence
  * Which processes rely on a lost lock?      file_locks.lost           none: they get no signal
    Which threads lost changes, and does      session.rejoining,        every hidden thread may have lost them, so it
    the caller descend from one?              handlers.loss_reports     is told at every sync
  * Who is in syncfs, before Linux 6.18?      session.sync_writes       every thread that waits for a page
  * Does this sync discard its error?         handlers.loss_reports     yes: the loss does not count as reported

    Permissions
  * Which groups and capabilities has it?     handlers, session,        its primary group; all capabilities for root,
                                              control.root_guard        and none for other users
  * The same, for an ioctl                    ioctl.caller              no capabilities, even for root
    Did a capability let it act as owner?     handlers.files            only for root: others get EPERM
  * Is this empty SETATTR part of a write?    handlers.files            yes: the set-id bits are cleared
  * What is in its memory and descriptors?    ioctl.caller              nothing: the ioctl fails with EPERM

The modules:

    threads         system calls, open files and sleeps of threads
    call_numbers    numbers of the system calls that the node recognizes
    progress        whether a thread has run, or has left its system call
    signals         pending fatal signals
    processes       parents, children, users and mappings of processes
    credentials     groups and capabilities
    ioctl_worker    the helper program that accesses a caller's memory and descriptors

They read a thread's status through `scoutfs.host.scheduling`, with which the node also watches its own threads.
"""
