/* Lets User-mode Linux 6.1 run on a processor with AMX. `kernel.py` preloads it.
 *
 * That kernel keeps a program's vector registers in a buffer of a fixed size, which ends before those of AMX.
 * The host's ptrace(2) reads a part of the registers, but sets only all of them, so the first program dies.
 * This pads the buffer with zeros. Nothing is lost, since no program there can get permission to use AMX.
 */
#define _GNU_SOURCE
#include <cpuid.h>
#include <dlfcn.h>
#include <elf.h>
#include <linux/ptrace.h>
#include <string.h>
#include <sys/types.h>
#include <sys/uio.h>

static long (*real_ptrace)(int, pid_t, void *, void *);
static unsigned int state_bytes;
static char padded[1 << 16]; /* the kernel has one processor, and small stacks */

__attribute__((constructor)) static void start(void)
{
    unsigned int unused;
    real_ptrace = dlsym(RTLD_NEXT, "ptrace");
    __cpuid_count(0xd, 0, unused, state_bytes, unused, unused);
}

long ptrace(int request, pid_t pid, void *address, void *data)
{
    if (request != PTRACE_SETREGSET || (long)address != NT_X86_XSTATE)
        return real_ptrace(request, pid, address, data);
    const struct iovec *given = data;
    struct iovec whole = {padded, state_bytes};
    memcpy(padded, given->iov_base, given->iov_len);
    return real_ptrace(request, pid, address, &whole);
}
