# The files of the recorded volumes.  The test runs the same functions on its own filesystem, to learn what to expect.
# Do not change them: the recordings would no longer match.

text() { { yes "$1" || true; } | head -c "$2"; }

# Files that get a copy in the archive, below $1.
archived_files() (
    mkdir -p "$1"/{cold/many,hot,limited,pinned}
    cd "$1"
    text large 3000000 >cold/large
    text sparse 4096 | dd of=cold/sparse bs=1M seek=2 status=none
    truncate -s 3M cold/sparse
    for number in {1..40}; do text "$number" $((number * 111)) >"cold/many/$number"; done
    text odd 10 >$'cold/line\nbreak \xff \xc3\xa4'
    text online 70000 >hot/online
    text pinned 5000 >pinned/tool
    text limited 5000 >limited/file
    touch hot/empty
    ln cold/large hot/link
    ln -s ../cold/sparse hot/symlink
    setfattr -n user.colour -v blue cold/large
    setfattr -n user.long -v "$(text long 2500)" hot/online
    setfacl -m u:9:rx -m d:u:9:r hot
    chown 1001:2001 cold/sparse hot/online
    chmod 4750 hot/online
    find . -exec touch -h -d '2020-02-02 02:02:02.123456789 UTC' {} +
)

# Files that only fsync has made durable when the node is killed, below $1.
synced_files() (
    mkdir "$1"
    cd "$1"
    text first 9000 >renamed.new
    sync renamed.new
    mv renamed.new renamed
    text second 300 >>renamed
    text deleted 5000 >deleted
    sync deleted
    rm deleted
    touch -d '2021-01-01 UTC' renamed .
    sync renamed .
)
