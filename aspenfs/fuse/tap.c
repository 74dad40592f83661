/* Shows a program each FUSE request before libfuse handles it, lets the program answer the request itself, and
 * changes 32-bit words in libfuse's replies. For programs that reach libfuse through a binding (pyfuse3).
 *
 * The binding calls fuse_session_mount. This library, loaded before the binding with RTLD_GLOBAL, defines that
 * function: it calls libfuse's and then gives the session custom I/O functions (fuse_session_custom_io, libfuse
 * 3.13). `tap.py` is its other half.
 *
 * With a keeper it also holds each request in memory that outlives this process, until the reply (`slots.py`,
 * docs/dev/design/takeover.md). */
#define _GNU_SOURCE
#define FUSE_USE_VERSION 314
#include <dlfcn.h>
#include <errno.h>
#include <fuse_lowlevel.h>
#include <linux/fuse.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

enum { HEAD_BYTES = 128, PATCHES_MAX = 8 };

static const uint32_t ECHO_GID = 0xFFFFFFF0; /* host/echo.py; `take` is called for all requests with it */

typedef int (*taker)(const void *request, size_t size); /* 1: the program answers, 0: libfuse does */

unsigned char tap_head[HEAD_BYTES]; /* the first bytes of the request that libfuse read last */
int tap_fd = -1;                    /* /dev/fuse; -1 until the binding has mounted through this library */

static taker take;
static uint64_t taken_opcodes; /* bit n: `take` is called for opcode n */
static struct patch {
    uint64_t unique;
    uint32_t offset, set, clear;
} patches[PATCHES_MAX];
static int patch_count;

void tap_take(taker function, uint64_t opcodes)
{
    take = function;
    taken_opcodes = opcodes;
}

/* In the coming reply to request `unique`: changes the 32-bit word at `offset`, counted from the end of
 * struct fuse_out_header. An error reply stays as it is. Returns -1 if the table is full: a reply that is never
 * sent keeps its entry, so call this just before the reply. Call it in the thread that sends replies. */
int tap_patch(uint64_t unique, uint32_t offset, uint32_t set, uint32_t clear)
{
    if (patch_count == PATCHES_MAX)
        return -1;
    patches[patch_count++] = (struct patch){unique, offset, set, clear};
    return 0;
}

/* --- slots --- */

enum { SLOTS = 16384, FIRST_SLOT_AT = 1 << 16, RESIDENT_SLOTS = 256, COPIED_BYTES = 4096 };

/* A slot is in use while the length in its header is not 0. The kernel itself writes that, with the request. */
static struct shared {
    uint32_t used, slot_bytes; /* no slot from number `used` on is in use */
    uint64_t read_at;          /* the ledger's end when the last request was read */
    unsigned char init[1024];  /* the kernel's INIT */
    unsigned char spare[(1 << 15) - 1040];
    unsigned char is_repeated[SLOTS];
} *shared;
static volatile struct ledger { /* its first words: vfs/ledger.py */
    uint64_t end, replied, replying, request, read_handle, read_request;
} *ledger;

int tap_is_deaf, tap_is_mute; /* during a handover: no request is read; no reply is sent */

static uint64_t uniques[SLOTS];  /* of the request in each slot, or 0 */
static int unanswered = -1;      /* the slot of the last request, if that takes no reply */
static int repeats[SLOTS], repeat_count, repeat_next;
static void *uncopied;           /* the slot of the last request, if libfuse's buffer has only its start */
static int is_processing_tapped; /* the binding calls our fuse_session_process_buf */

void tap_share(void *slots, void *words)
{
    shared = slots;
    ledger = words;
}

static struct fuse_in_header *slot(int n)
{
    return (void *)((char *)shared + FIRST_SLOT_AT + (size_t)n * shared->slot_bytes);
}

/* Has the request that the previous daemon left in slot `n` read again, before any new one. */
void tap_repeat(int n)
{
    uniques[n] = slot(n)->unique | !slot(n)->unique;
    repeats[repeat_count++] = n;
}

int tap_has_repeats(void)
{
    return repeat_next < repeat_count;
}

/* Frees a slot and wipes it, since the request may hold a secret. */
static void free_slot(int n)
{
    uint32_t length = slot(n)->len;
    __atomic_store_n(&slot(n)->len, 0, __ATOMIC_SEQ_CST);
    if (n < RESIDENT_SLOTS || length < COPIED_BYTES || madvise(slot(n), shared->slot_bytes, MADV_REMOVE))
        memset(slot(n), 0, length);
    uniques[n] = 0;
    while (shared->used && !uniques[shared->used - 1])
        shared->used--;
}

static int takes_reply(uint32_t opcode)
{
    return opcode != FUSE_FORGET && opcode != FUSE_BATCH_FORGET && opcode != FUSE_INTERRUPT;
}

static ssize_t interrupted(void)
{
    errno = EINTR;
    return -1;
}

/* Reads a request while all slots are in use. A successor would never answer it, so it is refused. */
static ssize_t read_without_slot(int fd, struct fuse_in_header *request, size_t size)
{
    ssize_t got = read(fd, request, size);
    if (got <= 0 || !takes_reply(request->opcode))
        return got;
    struct fuse_out_header refusal = {sizeof refusal, -ENOMEM, request->unique};
    return write(fd, &refusal, sizeof refusal) < 0 && errno == ENODEV ? -1 : interrupted();
}

static ssize_t read_through_slot(int fd, void *request, size_t size)
{
    int n = 0;
    if (unanswered >= 0)
        free_slot(unanswered);
    unanswered = -1;
    if (tap_is_deaf)
        return interrupted();
    shared->read_at = ledger->end;
    if (repeat_next < repeat_count) {
        n = repeats[repeat_next++];
    } else {
        while (n < SLOTS && uniques[n])
            n++;
        if (n == SLOTS)
            return read_without_slot(fd, request, size);
        if ((uint32_t)n >= shared->used)
            shared->used = n + 1;
        shared->is_repeated[n] = 0;
        ssize_t got = read(fd, slot(n), size < shared->slot_bytes ? size : shared->slot_bytes);
        if (got <= 0) {
            slot(n)->len = 0; /* the kernel may have written the header before it failed */
            return got;
        }
        uniques[n] = slot(n)->unique;
    }
    uint32_t length = slot(n)->len, opcode = slot(n)->opcode;
    if (!takes_reply(opcode))
        unanswered = n;
    if (opcode == FUSE_INIT && length <= sizeof shared->init)
        memcpy(shared->init, slot(n), length);
    if (opcode == FUSE_WRITE && length > COPIED_BYTES && is_processing_tapped)
        uncopied = slot(n);
    memcpy(request, slot(n), uncopied ? COPIED_BYTES : length);
    return length;
}

static ssize_t reply_from_slot(int fd, const struct iovec *parts, int count, uint64_t unique)
{
    if (tap_is_mute)
        return ((const struct fuse_out_header *)parts[0].iov_base)->len;
    /* In this order, a successor can tell at each step which records of the ledger the kernel has heard of. */
    ledger->request = unique;
    ledger->replying = ledger->end;
    ssize_t written = writev(fd, parts, count);
    int error = errno;
    ledger->replied = ledger->replying;
    for (uint32_t n = 0; n < shared->used; n++)
        if (uniques[n] == unique) {
            free_slot(n);
            break;
        }
    errno = error;
    return written;
}

/* --- notifications that can block ---
 * The kernel may hold one until a request is answered, and not even SIGKILL ends that wait. So a thread without
 * this process's descriptors sends it: a killed daemon then closes its ports and files, and its successor can start. */

struct errand {
    int fd, count, error;
    const struct iovec *parts; /* of one message; or */
    const uint64_t *inodes;    /* whose attributes and pages are dropped */
    ssize_t written;
};

static void do_errand(struct errand *errand)
{
    if (errand->parts) {
        errand->written = writev(errand->fd, errand->parts, errand->count);
        errand->error = errno;
        return;
    }
    struct {
        struct fuse_out_header header;
        struct fuse_notify_inval_inode_out body;
    } message = {{sizeof message, FUSE_NOTIFY_INVAL_INODE, 0}, {0, 0, 0}};
    for (int i = 0; i < errand->count; i++) {
        message.body.ino = errand->inodes[i];
        errand->written += write(errand->fd, &message, sizeof message) > 0;
    }
}

static void *do_errand_apart(void *argument)
{
    struct errand *errand = argument;
    enum { UNSHARE = 2 }; /* CLOSE_RANGE_UNSHARE, Linux 5.9 */
    if (!syscall(__NR_close_range, errand->fd + 1, ~0U, UNSHARE) && errand->fd)
        syscall(__NR_close_range, 0, errand->fd - 1, 0);
    do_errand(errand);
    return NULL;
}

static ssize_t run_errand(struct errand errand)
{
    pthread_t thread;
    sigset_t all, before;
    int is_apart = 0;
    if (shared) {
        sigfillset(&all); /* a signal's handler would need those descriptors */
        pthread_sigmask(SIG_SETMASK, &all, &before);
        is_apart = !pthread_create(&thread, NULL, do_errand_apart, &errand);
        pthread_sigmask(SIG_SETMASK, &before, NULL);
    }
    if (is_apart)
        pthread_join(thread, NULL);
    else
        do_errand(&errand);
    errno = errand.error;
    return errand.written;
}

static int can_block(int code, const struct iovec *parts, int count)
{
    if (code == FUSE_NOTIFY_INVAL_INODE && count > 1) /* a negative offset: only the attributes */
        return ((const struct fuse_notify_inval_inode_out *)parts[1].iov_base)->off >= 0;
    return code == FUSE_NOTIFY_INVAL_ENTRY || code == FUSE_NOTIFY_DELETE || code == FUSE_NOTIFY_STORE;
}

/* Drops the attributes and pages of these inodes. Returns how many of them the kernel knew. */
int tap_invalidate(int fd, const uint64_t *inodes, int count)
{
    return (int)run_errand((struct errand){.fd = fd, .inodes = inodes, .count = count});
}

static ssize_t read_request(int fd, void *request, size_t size)
{
    uncopied = NULL;
    return shared ? read_through_slot(fd, request, size) : read(fd, request, size);
}

/* --- replies that were prepared at an OPEN: see prepared_reads.py --- */

enum { GAVE_ATTR = 1, GAVE_VALUE = 2, GAVE_END = 4, NEXT_REQUEST_NS = 200000 };

struct prepared {
    uint64_t handle, inode, size; /* handle 0: nothing is prepared */
    struct fuse_attr_out attr;    /* mode 0: this is not */
} tap_prepared;
char *tap_prepared_value;
void (*tap_report)(int given, uint64_t read_request);

int tap_send(int fd, uint64_t unique, int error, void *payload, uint32_t size);

/* Answers a request if its reply is prepared and not `given` yet. Returns the reply's bit, or 0. */
static int give(int fd, const struct fuse_in_header *header, struct prepared *file, int given)
{
    const struct fuse_read_in *in = (const void *)(header + 1);
    if (header->nodeid != file->inode || header->gid == ECHO_GID)
        return 0;
    if (header->opcode == FUSE_GETATTR && file->attr.attr.mode && !given) {
        tap_send(fd, header->unique, 0, &file->attr, sizeof file->attr);
        return GAVE_ATTR;
    }
    /* A READ without an owner is for the kernel's pages. */
    if (header->opcode != FUSE_READ || in->fh != file->handle || !(in->read_flags & FUSE_READ_LOCKOWNER))
        return 0;
    if (!(given & GAVE_VALUE) && !in->offset && in->size >= file->size) {
        if (ledger) {
            ledger->read_request = header->unique;
            ledger->read_handle = file->handle;
        }
        tap_send(fd, header->unique, 0, tap_prepared_value, file->size);
        return GAVE_VALUE;
    }
    if ((given & (GAVE_VALUE | GAVE_END)) == GAVE_VALUE && in->offset == file->size) {
        tap_send(fd, header->unique, 0, NULL, 0);
        return GAVE_END;
    }
    return 0;
}

/* Gives the prepared replies, until a pause or another request. Returns that request like read(2). */
static ssize_t read_past_prepared(int fd, struct fuse_in_header *request, size_t size)
{
    struct prepared file = tap_prepared;
    uint64_t unique = 0;
    int given = 0, bit;
    ssize_t got;
    tap_prepared.handle = 0;
    do {
        ppoll(&(struct pollfd){fd, POLLIN, 0}, 1, &(struct timespec){0, NEXT_REQUEST_NS}, NULL);
        got = read_request(fd, request, size);
        given |= bit = got > 0 ? give(fd, request, &file, given) : 0;
        if (bit == GAVE_VALUE)
            unique = request->unique;
    } while (bit);
    int error = errno;
    if (got > 0 && request->opcode == FUSE_RELEASE && ((struct fuse_release_in *)(request + 1))->fh == file.handle)
        given = 0; /* its progress no longer matters */
    tap_report(given, unique);
    errno = error;
    return got;
}

/* --- libfuse's input and output --- */

static ssize_t tap_read(int fd, void *request, size_t size, void *userdata)
{
    (void)userdata;
    ssize_t got = tap_prepared.handle ? read_past_prepared(fd, request, size) : read_request(fd, request, size);
    const struct fuse_in_header *header = request;
    /* EINTR makes libfuse return to its caller, which calls again. EAGAIN, which a non-blocking descriptor gives
     * when a fatal signal has withdrawn the request since poll(2), would end the session. */
    if (got < 0 && errno == EAGAIN)
        errno = EINTR;
    if (got < (ssize_t)sizeof *header)
        return got;
    if (take && (header->gid == ECHO_GID || (header->opcode < 64 && taken_opcodes >> header->opcode & 1))
        && take(uncopied ? uncopied : request, (size_t)got))
        return interrupted();
    memcpy(tap_head, request, got < HEAD_BYTES ? (size_t)got : HEAD_BYTES);
    return got;
}

static void apply_patch(const struct patch *patch, struct iovec *parts, int count)
{
    size_t offset = patch->offset;
    for (int part = 1; part < count; offset -= parts[part++].iov_len)
        if (offset + sizeof(uint32_t) <= parts[part].iov_len) {
            char *at = (char *)parts[part].iov_base + offset;
            uint32_t word;
            memcpy(&word, at, sizeof word);
            word = (word & ~patch->clear) | patch->set;
            memcpy(at, &word, sizeof word);
            return;
        }
}

static ssize_t tap_writev(int fd, struct iovec *parts, int count, void *userdata)
{
    (void)userdata;
    const struct fuse_out_header *header = parts[0].iov_base;
    if (patch_count && header->unique) /* notifications, which other threads send, have unique 0 */
        for (int i = patch_count; i--;)
            if (patches[i].unique == header->unique) {
                if (!header->error)
                    apply_patch(&patches[i], parts, count);
                patches[i] = patches[--patch_count];
            }
    if (shared && header->unique && !(header->unique & 1)) /* odd: the answer to an INTERRUPT */
        return reply_from_slot(fd, parts, count, header->unique);
    if (shared && !header->unique && can_block(header->error, parts, count))
        return run_errand((struct errand){.fd = fd, .parts = parts, .count = count});
    return writev(fd, parts, count);
}

/* Sends a reply, or with `unique` 0 the notification `error`. Returns 0 or an errno. */
int tap_send(int fd, uint64_t unique, int error, void *payload, uint32_t size)
{
    struct fuse_out_header header = {sizeof header + size, error, unique};
    struct iovec parts[] = {{&header, sizeof header}, {payload, size}};
    return tap_writev(fd, parts, 2, NULL) < 0 ? errno : 0;
}

/* libfuse's own function. RTLD_NEXT does not find it if libfuse was loaded before this library. */
static void *libfuse(const char *name)
{
    Dl_info found;
    void *library =
        dladdr((void *)fuse_session_fd, &found) ? dlopen(found.dli_fname, RTLD_NOW | RTLD_NOLOAD) : NULL;
    return library ? dlsym(library, name) : NULL;
}

static void (*process)(struct fuse_session *, const struct fuse_buf *);

/* Gives libfuse a large WRITE in its slot, which saves a copy. */
void fuse_session_process_buf(struct fuse_session *session, const struct fuse_buf *buffer)
{
    struct fuse_buf whole = {.size = buffer->size, .mem = uncopied};
    is_processing_tapped = 1;
    if (!process)
        process = libfuse("fuse_session_process_buf");
    process(session, uncopied ? &whole : buffer);
}

int fuse_session_mount(struct fuse_session *session, const char *mountpoint)
{
    /* Without splice members libfuse reads every request into memory, whatever the size of its pipes. */
    static const struct fuse_custom_io io = {.read = tap_read, .writev = tap_writev};
    int (*mount)(struct fuse_session *, const char *) = libfuse("fuse_session_mount");
    if (!mount || mount(session, mountpoint))
        return -1;
    int fd = fuse_session_fd(session);
    if (fuse_session_custom_io(session, &io, fd))
        return -1;
    tap_fd = fd;
    process = libfuse("fuse_session_process_buf");
    uint32_t init_bytes = shared ? ((struct fuse_in_header *)shared->init)->len : 0;
    if (init_bytes) { /* libfuse serves nothing before an INIT; the kernel needs no second reply */
        tap_is_mute = 1;
        process(session, &(struct fuse_buf){.size = init_bytes, .mem = shared->init});
        tap_is_mute = 0;
    }
    return 0;
}
