// Counts the work of a server from outside, so that any build with symbols can be measured:
//
//   cc -O2 -shared -fPIC -o counters.so counters.c
//   LD_PRELOAD=./counters.so COUNTERS_DIR=DIRECTORY trunkline ...
//
// DIRECTORY/PID then holds the totals of the process as a JSON object, which is at most 20 ms old. A count that this
// machine or binary cannot provide is a string with the reason.
//
// Copies and fsyncs are counted by replacing functions of the C library. The other counts are uprobes, which need root
// and add about a microsecond to each call. COUNTERS_PROBES lists the wanted ones, such as "rows,polls".

#define _GNU_SOURCE
#include <dlfcn.h>
#include <elf.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <linux/perf_event.h>
#include <pthread.h>
#include <signal.h>
#include <stdatomic.h>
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

struct probe {
    const char *name;
    // A part of the function's mangled name.
    const char *symbol;
    // The counter, or -1. It includes all later threads.
    int fd;
    char problem[200];
};

static struct probe probes[] = {
    {"rows", "_ZN7rocksdb8MemTable3AddE", -1, ""},
    // Tokio calls it after each poll that leaves a task pending.
    {"polls", "5State18transition_to_idle", -1, ""},
    {"allocations", "mi_malloc_aligned", -1, ""},
};
#define PROBES_END (probes + sizeof probes / sizeof *probes)

static _Atomic uint64_t copied_bytes, fsyncs;
static void *(*real_memmove)(void *, const void *, size_t);
// The kernel reads this path again whenever a thread starts.
static char binary[PATH_MAX];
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

// Returns the position in the file `elf` of the function with the shortest name that contains `part`, or 0.
static uint64_t find_function(const char *elf, const char *part) {
    const Elf64_Ehdr *header = (const void *)elf;
    const Elf64_Shdr *sections = (const void *)(elf + header->e_shoff);
    uint64_t offset = 0;
    size_t shortest = SIZE_MAX;
    for (const Elf64_Shdr *table = sections; table < sections + header->e_shnum; table++) {
        if (table->sh_type != SHT_SYMTAB) continue;
        const Elf64_Sym *symbols = (const void *)(elf + table->sh_offset);
        for (const Elf64_Sym *symbol = symbols; symbol < symbols + table->sh_size / sizeof *symbols; symbol++) {
            const char *name = elf + sections[table->sh_link].sh_offset + symbol->st_name;
            if (ELF64_ST_TYPE(symbol->st_info) != STT_FUNC || symbol->st_size == 0) continue;
            if (!strstr(name, part) || strlen(name) >= shortest) continue;
            shortest = strlen(name);
            offset = symbol->st_value - sections[symbol->st_shndx].sh_addr + sections[symbol->st_shndx].sh_offset;
        }
    }
    return offset;
}

static void attach(struct probe *probe, const char *elf) {
    struct perf_event_attr event = {.size = sizeof event, .inherit = 1, .inherit_thread = 1};
    event.uprobe_path = (uintptr_t)binary;
    event.probe_offset = elf == MAP_FAILED ? 0 : find_function(elf, probe->symbol);
    FILE *type = fopen("/sys/bus/event_source/devices/uprobe/type", "r");
    if (!type || fscanf(type, "%u", &event.type) != 1) {
        snprintf(probe->problem, sizeof probe->problem, "the kernel has no uprobes");
    } else if (!event.probe_offset) {
        snprintf(probe->problem, sizeof probe->problem, "the binary has no symbol with %s", probe->symbol);
    } else if ((probe->fd = syscall(SYS_perf_event_open, &event, 0, -1, -1, PERF_FLAG_FD_CLOEXEC)) < 0) {
        snprintf(probe->problem, sizeof probe->problem, "uprobes need root and Linux 5.13: %s", strerror(errno));
    }
    if (type) fclose(type);
}

static void write_report(void) {
    FILE *file = fopen(pending_path, "we");
    if (!file) return;
    fprintf(file, "{\"copied\": %ju, \"fsyncs\": %ju", (uintmax_t)copied_bytes, (uintmax_t)fsyncs);
    for (struct probe *probe = probes; probe < PROBES_END; probe++) {
        uint64_t count;
        if (probe->problem[0]) {
            fprintf(file, ", \"%s\": \"%s\"", probe->name, probe->problem);
        } else if (probe->fd >= 0 && read(probe->fd, &count, sizeof count) == sizeof count) {
            fprintf(file, ", \"%s\": %ju", probe->name, (uintmax_t)count);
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
    if (!directory || readlink("/proc/self/exe", binary, sizeof binary - 1) < 0) return;
    snprintf(report_path, sizeof report_path, "%s/%d", directory, getpid());
    snprintf(pending_path, sizeof pending_path, "%s/%d.new", directory, getpid());
    int fd = open(binary, O_RDONLY);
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
