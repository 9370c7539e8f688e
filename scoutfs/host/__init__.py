"""Services of the local host, shared by nodes and commands.

The modules:

    linux                              system calls that Python does not expose
    threads, workers                   starting threads during a shortage, and running blocking functions in them
    isolated                           blocking functions in child processes, with a deadline
    waiting                            interruptible and timed waits
    event_loop                         stalls of the event loop, and turns for long requests
    scheduling                         the scheduler state of a thread
    memory, mount_table                this process's memory limit, and this host's mounts
    service_manager                    messages to systemd
    paths                              locations of the files that nodes and daemons share
    addresses                          this host's IP addresses
    sockets, lines                     Unix sockets, and the messages sent over them
    standard_streams, background_log   standard streams, and a log that never blocks
    quoting, sizes                     file names and byte counts in messages
    amounts                            the counts, sizes, percentages and durations that people type
    sorter                             external sort
"""
