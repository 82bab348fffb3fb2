/* Preloaded into linux.uml on processors with AMX.
 *
 * Kernels before 6.13 save and restore 2,696 bytes of a guest process's extended registers. If the CPU's state is
 * larger, ptrace rejects the partial write and the guest crashes at its first process. This library reads the omitted
 * part and writes it back with the rest.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdarg.h>
#include <string.h>
#include <sys/ptrace.h>
#include <sys/uio.h>

enum { XSTATE = 0x202, LARGEST = 1 << 16 };

typedef long (*Ptrace)(int request, int process, void *address, void *data);

long ptrace(enum __ptrace_request request, ...)
{
	static Ptrace next;
	static _Alignas(64) unsigned char state[LARGEST];
	va_list rest;
	va_start(rest, request);
	int process = va_arg(rest, int);
	void *address = va_arg(rest, void *);
	void *data = va_arg(rest, void *);
	va_end(rest);

	if (!next)
		next = (Ptrace)dlsym(RTLD_NEXT, "ptrace");
	if (request != PTRACE_SETREGSET || (long)address != XSTATE)
		return next(request, process, address, data);

	const struct iovec *given = data;
	struct iovec whole = {state, sizeof state};
	if (next(PTRACE_GETREGSET, process, address, &whole) != 0 || whole.iov_len <= given->iov_len)
		return next(request, process, address, data);
	memcpy(state, given->iov_base, given->iov_len);
	return next(request, process, address, &whole);
}
