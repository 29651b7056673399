// Counts the work of a server from outside, so that any build with symbols can be measured:
//
//   cc -O2 -shared -fPIC -o counters.so counters.c
//   LD_PRELOAD=./counters.so COUNTERS_DIR=DIRECTORY trunkline ...
//
// DIRECTORY/PID then holds the totals of the process as a JSON object, which is at most 20 ms old. A count that this
// machine or binary cannot provide is a string with the reason.
//
// Copies and fsyncs are counted by replacing functions of the C library. The other counts are calls of a function in the
// binary, and need x86-64: every reference to the function is redirected to a stub that counts. Uprobes would trap at each
// call, which overloads a virtual machine. COUNTERS_PROBES lists the wanted ones, such as "rows,polls".

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <fcntl.h>
#include <limits.h>
#include <link.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

// Smaller copies are mostly moves of structures.
#define COPY_BYTES_MIN 1000
#define REPORT_INTERVAL_US 20000
#define PAGE_BYTES 4096

struct probe {
    const char *name;
    // A part of the function's mangled name.
    const char *symbol;
    // NULL unless the probe is attached.
    _Atomic uint64_t *calls;
    char problem[200];
};

static struct probe probes[] = {
    {"rows", "_ZN7rocksdb8MemTable3AddE", NULL, ""},
    // Tokio calls it after each poll that leaves a task pending.
    {"polls", "5State18transition_to_idle", NULL, ""},
    {"allocations", "mi_malloc_aligned", NULL, ""},
};
#define PROBES_END (probes + sizeof probes / sizeof *probes)

static _Atomic uint64_t copied_bytes, fsyncs;
static void *(*real_memmove)(void *, const void *, size_t);
// The binary, as it is loaded.
static struct dl_phdr_info program;
static char report_path[PATH_MAX], pending_path[PATH_MAX];

static void *copy(void *to, const void *from, size_t bytes) {
    if (bytes >= COPY_BYTES_MIN) atomic_fetch_add_explicit(&copied_bytes, bytes, memory_order_relaxed);
    if (!real_memmove) real_memmove = dlsym(RTLD_NEXT, "memmove");
    return real_memmove(to, from, bytes);
}

void *memcpy(void *to, const void *from, size_t bytes) { return copy(to, from, bytes); }

void *memmove(void *to, const void *from, size_t bytes) { return copy(to, from, bytes); }

int fsync(int fd) {
    fsyncs++;
    return syscall(SYS_fsync, fd);
}

int fdatasync(int fd) {
    fsyncs++;
    return syscall(SYS_fdatasync, fd);
}

// Returns the address that the file `elf` gives to the function with the shortest name that contains `part`, or 0.
static uint64_t find_function(const char *elf, const char *part) {
    const Elf64_Ehdr *header = (const void *)elf;
    const Elf64_Shdr *sections = (const void *)(elf + header->e_shoff);
    uint64_t address = 0;
    size_t shortest = SIZE_MAX;
    for (const Elf64_Shdr *table = sections; table < sections + header->e_shnum; table++) {
        if (table->sh_type != SHT_SYMTAB) continue;
        const Elf64_Sym *symbols = (const void *)(elf + table->sh_offset);
        for (const Elf64_Sym *symbol = symbols; symbol < symbols + table->sh_size / sizeof *symbols; symbol++) {
            const char *name = elf + sections[table->sh_link].sh_offset + symbol->st_name;
            if (ELF64_ST_TYPE(symbol->st_info) != STT_FUNC || symbol->st_size == 0) continue;
            if (!strstr(name, part) || strlen(name) >= shortest) continue;
            shortest = strlen(name);
            address = symbol->st_value;
        }
    }
    return address;
}

// Returns whether the four bytes at `at` can be the distance of a call, of a jump, or of `lea` relative to RIP.
static bool is_distance(const uint8_t *at) {
    bool is_conditional_jump = at[-2] == 0x0f && (at[-1] & 0xf0) == 0x80;
    bool is_lea = at[-2] == 0x8d && (at[-1] & 0xc7) == 0x05;
    return at[-1] == 0xe8 || at[-1] == 0xe9 || is_conditional_jump || is_lea;
}

// Makes the instructions and the pointers in `segment` that refer to `function` refer to `stub`. Only one thread may run.
static bool redirect(const Elf64_Phdr *segment, uint8_t *function, uint8_t *stub) {
    uint8_t *start = (uint8_t *)program.dlpi_addr + segment->p_vaddr, *end = start + segment->p_filesz;
    uint8_t *page = start - (uintptr_t)start % PAGE_BYTES;
    if (mprotect(page, end - page, PROT_READ | PROT_WRITE)) return false;
    if (!(segment->p_flags & PF_X)) {
        for (uint8_t **pointer = (uint8_t **)(start + -(uintptr_t)start % 8); pointer + 1 <= (uint8_t **)end; pointer++) {
            if (*pointer == function) *pointer = stub;
        }
        return true;
    }
    for (uint8_t *at = start + 2; at + 4 <= end; at++) {
        int32_t distance;
        __builtin_memcpy(&distance, at, 4);
        if (distance != function - (at + 4) || !is_distance(at)) continue;
        distance = stub - (at + 4);
        __builtin_memcpy(at, &distance, 4);
    }
    return mprotect(page, end - page, PROT_READ | PROT_EXEC) == 0;
}

// Returns a page that counts in the page after it and jumps to `function`, or NULL. A distance has only 32 bits, so the
// pages lie just below the binary.
static uint8_t *make_stub(uint8_t *function) {
    static uint8_t *lowest;
    Dl_info binary;
    if (!lowest && dladdr(function, &binary)) lowest = binary.dli_fbase;
    lowest -= 2 * PAGE_BYTES;
    int flags = MAP_PRIVATE | MAP_ANONYMOUS | MAP_FIXED_NOREPLACE;
    uint8_t *stub = mmap(lowest, 2 * PAGE_BYTES, PROT_READ | PROT_WRITE, flags, -1, 0);
    if (stub != lowest) return NULL;
    int32_t to_counter = PAGE_BYTES - 8, to_function = function - (stub + 13);
    // lock incq to_counter(%rip); jmp to_function
    __builtin_memcpy(stub, "\xf0\x48\xff\x05", 4);
    __builtin_memcpy(stub + 4, &to_counter, 4);
    stub[8] = 0xe9;
    __builtin_memcpy(stub + 9, &to_function, 4);
    return mprotect(stub, PAGE_BYTES, PROT_READ | PROT_EXEC) ? NULL : stub;
}

static void attach(struct probe *probe, const char *elf) {
    uint64_t address = elf == MAP_FAILED ? 0 : find_function(elf, probe->symbol);
    if (!address) {
        snprintf(probe->problem, sizeof probe->problem, "the binary has no symbol with %s", probe->symbol);
        return;
    }
    if (((const Elf64_Ehdr *)elf)->e_machine != EM_X86_64) {
        snprintf(probe->problem, sizeof probe->problem, "the processor is not x86-64");
        return;
    }
    uint8_t *function = (uint8_t *)program.dlpi_addr + address, *stub = make_stub(function);
    bool is_attached = stub;
    for (const Elf64_Phdr *segment = program.dlpi_phdr; segment < program.dlpi_phdr + program.dlpi_phnum; segment++) {
        if (is_attached && segment->p_type == PT_LOAD && segment->p_flags & (PF_X | PF_W)) {
            is_attached = redirect(segment, function, stub);
        }
    }
    if (is_attached) {
        probe->calls = (_Atomic uint64_t *)(stub + PAGE_BYTES);
    } else {
        snprintf(probe->problem, sizeof probe->problem, "the process may not change its code");
    }
}

// The first object is the binary.
static int find_program(struct dl_phdr_info *object, size_t size, void *unused) {
    (void)size, (void)unused;
    program = *object;
    return 1;
}

static void write_report(void) {
    FILE *file = fopen(pending_path, "we");
    if (!file) return;
    fprintf(file, "{\"copied\": %ju, \"fsyncs\": %ju", (uintmax_t)copied_bytes, (uintmax_t)fsyncs);
    for (struct probe *probe = probes; probe < PROBES_END; probe++) {
        if (probe->problem[0]) {
            fprintf(file, ", \"%s\": \"%s\"", probe->name, probe->problem);
        } else if (probe->calls) {
            fprintf(file, ", \"%s\": %ju", probe->name, (uintmax_t)*probe->calls);
        }
    }
    fprintf(file, "}\n");
    fclose(file);
    rename(pending_path, report_path);
}

static void *report(void *unused) {
    sigset_t signals;
    sigfillset(&signals);
    pthread_sigmask(SIG_BLOCK, &signals, NULL);
    for (;; usleep(REPORT_INTERVAL_US)) write_report();
    return unused;
}

__attribute__((constructor)) static void start(void) {
    const char *directory = getenv("COUNTERS_DIR"), *wanted = getenv("COUNTERS_PROBES");
    if (!directory) return;
    dl_iterate_phdr(find_program, NULL);
    snprintf(report_path, sizeof report_path, "%s/%d", directory, getpid());
    snprintf(pending_path, sizeof pending_path, "%s/%d.new", directory, getpid());
    int fd = open("/proc/self/exe", O_RDONLY);
    size_t bytes = lseek(fd, 0, SEEK_END);
    char *elf = mmap(NULL, bytes, PROT_READ, MAP_PRIVATE, fd, 0);
    for (struct probe *probe = probes; probe < PROBES_END; probe++) {
        if (wanted && strstr(wanted, probe->name)) attach(probe, elf);
    }
    munmap(elf, bytes);
    close(fd);
    pthread_t thread;
    pthread_create(&thread, NULL, report, NULL);
}
