/* Model of an Ethernet switch between tap devices.
 *
 * Usage: switch PORTS MICROSECONDS PICOSECONDS
 *
 * Creates the devices port0, port1 and so on, which may then move to other namespaces.  A frame for the address
 * 02:00:00:00:00:0N goes to port N, and any other frame to all ports.  It arrives after MICROSECONDS, plus PICOSECONDS
 * for each of its bytes and of those that are queued before it.  TCP segments stay whole, as with a server's card.
 *
 * netem could do this, but the kernels of many test machines lack it.
 */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if_tun.h>
#include <linux/virtio_net.h>
#include <net/if.h>
#include <poll.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/prctl.h>
#include <sys/queue.h>
#include <time.h>
#include <unistd.h>

enum { PORTS_MAX = 8, FRAME_MAX = 66000, NS_PER_SECOND = 1000000000 };

struct frame {
    STAILQ_ENTRY(frame) link;
    int64_t due_ns;
    size_t length;
    unsigned char bytes[];
};

static STAILQ_HEAD(, frame) queues[PORTS_MAX];
static int64_t busy_until_ns[PORTS_MAX];
static struct pollfd ports[PORTS_MAX];
static int port_count;
static int64_t latency_ns, ps_per_byte;

static int64_t now_ns(void)
{
    struct timespec now;

    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * NS_PER_SECOND + now.tv_nsec;
}

static void create_port(int port)
{
    struct ifreq request = {.ifr_flags = IFF_TAP | IFF_NO_PI | IFF_VNET_HDR};
    int fd = open("/dev/net/tun", O_RDWR | O_NONBLOCK);

    snprintf(request.ifr_name, IFNAMSIZ, "port%d", port);
    if (fd < 0 || ioctl(fd, TUNSETIFF, &request) || ioctl(fd, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4))
        err(1, "creating %s", request.ifr_name);
    ports[port] = (struct pollfd){.fd = fd, .events = POLLIN};
    STAILQ_INIT(&queues[port]);
}

static void enqueue(int port, const unsigned char *bytes, size_t length)
{
    struct frame *frame = malloc(sizeof(*frame) + length);

    if (!frame)
        err(1, "malloc");
    if (busy_until_ns[port] < now_ns())
        busy_until_ns[port] = now_ns();
    busy_until_ns[port] += (int64_t)length * ps_per_byte / 1000;
    frame->due_ns = busy_until_ns[port] + latency_ns;
    frame->length = length;
    memcpy(frame->bytes, bytes, length);
    STAILQ_INSERT_TAIL(&queues[port], frame, link);
}

static void forward_from(int source)
{
    static unsigned char bytes[FRAME_MAX];
    const unsigned char *address = bytes + sizeof(struct virtio_net_hdr);
    ssize_t length = read(ports[source].fd, bytes, sizeof(bytes));
    int is_for_all = memcmp(address, "\2\0\0\0\0", 5);

    for (int port = 0; length > 0 && port < port_count; port++)
        if (port != source && (is_for_all || address[5] == port))
            enqueue(port, bytes, length);
}

/* Deliver the frames that are due, and return the nanoseconds until the next one is. */
static int64_t deliver_due(void)
{
    int64_t next_ns = now_ns() + NS_PER_SECOND / 2;

    for (int port = 0; port < port_count; port++) {
        struct frame *frame;

        while ((frame = STAILQ_FIRST(&queues[port])) && frame->due_ns <= now_ns()) {
            /* A port that is down loses the frame. */
            (void)!write(ports[port].fd, frame->bytes, frame->length);
            STAILQ_REMOVE_HEAD(&queues[port], link);
            free(frame);
        }
        if (frame && frame->due_ns < next_ns)
            next_ns = frame->due_ns;
    }
    next_ns -= now_ns();
    return next_ns > 0 ? next_ns : 0;
}

int main(int argc, char **argv)
{
    if (argc != 4 || (port_count = atoi(argv[1])) > PORTS_MAX)
        errx(2, "usage: switch PORTS MICROSECONDS PICOSECONDS");
    latency_ns = atoll(argv[2]) * 1000;
    ps_per_byte = atoll(argv[3]);
    /* The default slack of 50 microseconds would add half to the latency. */
    prctl(PR_SET_TIMERSLACK, 1000);
    for (int port = 0; port < port_count; port++)
        create_port(port);
    for (;;) {
        struct timespec timeout = {.tv_nsec = deliver_due()};

        if (ppoll(ports, port_count, &timeout, NULL) <= 0)
            continue;
        for (int port = 0; port < port_count; port++)
            if (ports[port].revents & POLLERR) /* its namespace is gone */
                ports[port].fd = -1;
            else if (ports[port].revents)
                forward_from(port);
    }
}
