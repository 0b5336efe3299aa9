/* A library for LD_PRELOAD that slows down the network and the disk of a process. Many kernels lack netem.
 *
 *     SEND_DELAY_MS   delays each UDP datagram that is sent with sendmsg, sendmmsg or sendto
 *     SYNC_DELAY_MS   prolongs each fsync and fdatasync
 */
#define _GNU_SOURCE
#include <pthread.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

/* Datagrams in transit. Further datagrams are lost. */
#define MAX_QUEUED 65536

#define NANOS_PER_SECOND 1000000000L

struct datagram {
    struct datagram *next;
    struct timespec due;
    int socket;
    struct sockaddr_storage to;
    struct msghdr header;
    struct iovec content;
    /* The control messages, and then the content. */
    _Alignas(struct cmsghdr) char bytes[];
};

/* All datagrams have the same delay, so the queue is in the order of their due times. */
static struct datagram *first;
static struct datagram **last = &first;
static size_t queued;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static pthread_cond_t is_filled = PTHREAD_COND_INITIALIZER;

static long send_delay_ms;
static long sync_delay_ms;

static void *deliver(void *unused) {
    for (;;) {
        pthread_mutex_lock(&lock);
        while (!first) {
            pthread_cond_wait(&is_filled, &lock);
        }
        struct datagram *datagram = first;
        first = datagram->next;
        if (!first) {
            last = &first;
        }
        queued--;
        pthread_mutex_unlock(&lock);

        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &datagram->due, NULL);
        syscall(SYS_sendmsg, datagram->socket, &datagram->header, 0);
        free(datagram);
    }
    return unused;
}

static long setting(const char *name) {
    const char *value = getenv(name);
    return value ? atol(value) : 0;
}

__attribute__((constructor)) static void start(void) {
    send_delay_ms = setting("SEND_DELAY_MS");
    sync_delay_ms = setting("SYNC_DELAY_MS");
    pthread_t thread;
    if (send_delay_ms && pthread_create(&thread, NULL, deliver, NULL)) {
        abort();
    }
}

static struct datagram *copy(int socket, const struct msghdr *message) {
    size_t size = message->msg_iov[0].iov_len;
    struct datagram *datagram = malloc(sizeof *datagram + message->msg_controllen + size);
    if (!datagram) {
        abort();
    }
    datagram->next = NULL;
    datagram->socket = socket;
    datagram->content = (struct iovec){datagram->bytes + message->msg_controllen, size};
    datagram->header = *message;
    datagram->header.msg_name = memcpy(&datagram->to, message->msg_name, message->msg_namelen);
    datagram->header.msg_control = memcpy(datagram->bytes, message->msg_control, message->msg_controllen);
    datagram->header.msg_iov = &datagram->content;
    memcpy(datagram->content.iov_base, message->msg_iov[0].iov_base, size);
    return datagram;
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    const struct sockaddr *to = message->msg_name;
    int is_ip = to && (to->sa_family == AF_INET || to->sa_family == AF_INET6);
    if (!send_delay_ms || !is_ip || message->msg_iovlen != 1) {
        return syscall(SYS_sendmsg, socket, message, flags);
    }
    struct datagram *datagram = copy(socket, message);
    pthread_mutex_lock(&lock);
    if (queued < MAX_QUEUED) {
        clock_gettime(CLOCK_MONOTONIC, &datagram->due);
        long nanos = datagram->due.tv_nsec + send_delay_ms * 1000000;
        datagram->due.tv_sec += nanos / NANOS_PER_SECOND;
        datagram->due.tv_nsec = nanos % NANOS_PER_SECOND;
        *last = datagram;
        last = &datagram->next;
        queued++;
        pthread_cond_signal(&is_filled);
    } else {
        free(datagram);
    }
    pthread_mutex_unlock(&lock);
    return message->msg_iov[0].iov_len;
}

int sendmmsg(int socket, struct mmsghdr *messages, unsigned count, int flags) {
    for (unsigned sent = 0; sent < count; sent++) {
        ssize_t size = sendmsg(socket, &messages[sent].msg_hdr, flags);
        if (size < 0) {
            return sent ? (int)sent : -1;
        }
        messages[sent].msg_len = size;
    }
    return count;
}

ssize_t sendto(int socket, const void *bytes, size_t size, int flags, const struct sockaddr *to, socklen_t to_size) {
    struct iovec content = {(void *)bytes, size};
    struct msghdr message = {.msg_name = (void *)to, .msg_namelen = to_size, .msg_iov = &content, .msg_iovlen = 1};
    return sendmsg(socket, &message, flags);
}

int fsync(int file) {
    usleep(sync_delay_ms * 1000);
    return syscall(SYS_fsync, file);
}

int fdatasync(int file) {
    usleep(sync_delay_ms * 1000);
    return syscall(SYS_fdatasync, file);
}
