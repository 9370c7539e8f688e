/* Model of a storage array: a FUSE filesystem that consists of one file, which backs a loop device with direct I/O.
 *
 * Usage: array IMAGE MICROSECONDS NANOSECONDS MOUNT-POINT
 *
 * The mount point is a regular file.  It shows the contents of IMAGE, but changes stay in memory, so IMAGE is never
 * written.  Each read and write completes after MICROSECONDS plus NANOSECONDS per byte, however many are in flight.
 * Flushes complete immediately, as with a battery-backed cache.
 *
 * dm-delay and null_blk could do this, but the kernels of many test machines lack them.  The program is in C because
 * it shares the CPUs with the filesystem that is being measured.
 */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 35
#include <err.h>
#include <fcntl.h>
#include <fuse_lowlevel.h>
#include <poll.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/stat.h>
#include <time.h>

enum { IN_FLIGHT_MAX = 1024, NS_PER_SECOND = 1000000000, CACHE_SECONDS = 86400 };

struct transfer {
    fuse_req_t request;
    int64_t due_ns;
    const char *source; /* NULL for a write */
    size_t length;
};

static struct transfer in_flight[IN_FLIGHT_MAX];
static int in_flight_count;
static int64_t latency_ns, ns_per_byte;
static char *contents;
static struct stat attributes;

static int64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

/* Start the delay of a transfer, and return its address in `contents`. */
static char *start(fuse_req_t request, off_t offset, size_t length, int is_read)
{
    if (offset + (off_t)length > attributes.st_size)
        errx(1, "I/O past the end of the image");
    in_flight[in_flight_count++] = (struct transfer){
        .request = request,
        .due_ns = now_ns() + latency_ns + ns_per_byte * length,
        .source = is_read ? contents + offset : NULL,
        .length = length,
    };
    return contents + offset;
}

/* Complete the transfers that are due, and return the nanoseconds until the next one is. */
static int64_t complete_due(void)
{
    int64_t next_ns = now_ns() + NS_PER_SECOND / 2;

    for (int index = in_flight_count - 1; index >= 0; index--) {
        struct transfer *transfer = &in_flight[index];

        if (transfer->due_ns > now_ns()) {
            if (transfer->due_ns < next_ns)
                next_ns = transfer->due_ns;
            continue;
        }
        if (transfer->source)
            fuse_reply_buf(transfer->request, transfer->source, transfer->length);
        else
            fuse_reply_write(transfer->request, transfer->length);
        *transfer = in_flight[--in_flight_count];
    }
    next_ns -= now_ns();
    return next_ns > 0 ? next_ns : 0;
}

static void on_init(void *unused, struct fuse_conn_info *connection)
{
    /* By default, Linux keeps only 12 asynchronous requests in flight. */
    connection->max_background = IN_FLIGHT_MAX;
    connection->congestion_threshold = IN_FLIGHT_MAX;
    connection->want &= ~(FUSE_CAP_AUTO_INVAL_DATA | FUSE_CAP_SPLICE_READ);
}

static void on_getattr(fuse_req_t request, fuse_ino_t ino, struct fuse_file_info *file)
{
    fuse_reply_attr(request, &attributes, CACHE_SECONDS);
}

static void on_read(fuse_req_t request, fuse_ino_t ino, size_t length, off_t offset, struct fuse_file_info *file)
{
    start(request, offset, length, 1);
}

static void on_write(fuse_req_t request, fuse_ino_t ino, const char *data, size_t length, off_t offset,
                     struct fuse_file_info *file)
{
    memcpy(start(request, offset, length, 0), data, length);
}

static void map_image(const char *path)
{
    int flags = MAP_PRIVATE | MAP_NORESERVE;
    int fd = open(path, O_RDONLY);

    if (fd < 0 || fstat(fd, &attributes))
        err(1, "%s", path);
    /* An empty image would only fill the page cache with zeros. */
    if (!attributes.st_blocks)
        flags |= MAP_ANONYMOUS;
    contents = mmap(NULL, attributes.st_size, PROT_READ | PROT_WRITE, flags, fd, 0);
    if (contents == MAP_FAILED)
        err(1, "mapping %s", path);
}

int main(int argc, char **argv)
{
    struct fuse_lowlevel_ops operations = {.init = on_init, .getattr = on_getattr, .read = on_read, .write = on_write};
    struct fuse_args arguments = FUSE_ARGS_INIT(1, argv);
    struct fuse_buf buffer = {0};
    struct fuse_session *session;

    if (argc != 5)
        errx(2, "usage: array IMAGE MICROSECONDS NANOSECONDS MOUNT-POINT");
    map_image(argv[1]);
    latency_ns = atoll(argv[2]) * 1000;
    ns_per_byte = atoll(argv[3]);
    /* The default slack of 50 microseconds would add a tenth to the latency. */
    prctl(PR_SET_TIMERSLACK, 1000);
    session = fuse_session_new(&arguments, &operations, sizeof(operations), NULL);
    if (!session || fuse_session_mount(session, argv[4]))
        return 1;
    while (!fuse_session_exited(session)) {
        struct timespec timeout = {.tv_nsec = complete_due()};
        struct pollfd device = {.fd = fuse_session_fd(session), .events = POLLIN};
        int has_room = in_flight_count < IN_FLIGHT_MAX;

        if (ppoll(&device, has_room, &timeout, NULL) > 0 && fuse_session_receive_buf(session, &buffer) > 0)
            fuse_session_process_buf(session, &buffer);
    }
    return 0;
}
