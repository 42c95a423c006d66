/* Points the loaded libraries' references to the C library at the hooks, by rewriting their relocated addresses. */
#include "sandbox.h"
#include <dlfcn.h>
#include <link.h>
#include <sys/mman.h>

#if defined(__x86_64__)
enum { JUMP_SLOT = R_X86_64_JUMP_SLOT, GLOBAL_SLOT = R_X86_64_GLOB_DAT };
#elif defined(__aarch64__)
enum { JUMP_SLOT = R_AARCH64_JUMP_SLOT, GLOBAL_SLOT = R_AARCH64_GLOB_DAT };
#else
#error "only x86-64 and AArch64 are supported"
#endif

struct state *state;
const char *library_path;
struct hook *active_hooks;

/* In the worker, file_api.py has translated the interpreter's paths already. */
static bool is_worker;
/* These get `driver_hooks`, which translate only reads. */
static const char *const DRIVER[] = {"/libcuda.so", "/libnvidia-", NULL};
/* NCCL writes only to devices and its logs. The others implement the originals. */
static const char *const UNTOUCHED[] = {
    "/libnccl.so", "/libc.so", "/libdl.so", "/libpthread.so", "/librt.so", "/ld-linux", "linux-vdso", NULL,
};

/* The dynamic linker's counters, and how many libraries a scan has passed. */
struct scan {
    unsigned long long loads;
    unsigned long long unloads;
    size_t count;
};
/* Guarded by the lock that dl_iterate_phdr holds. */
static struct scan done;

static bool is_among(const char *path, const char *const *parts) {
    while (*parts && !strstr(path, *parts)) parts++;
    return *parts != NULL;
}

static bool is_part_of_python(const char *path) {
    /* A dependency of a standard module may be named lib-dynload/../../libz.so. */
    bool is_standard_module = strstr(path, "/lib-dynload/") && !strstr(path, "/lib-dynload/../");
    return !*path || is_standard_module || strstr(path, "/libpython3");
}

static struct hook *hook_named(struct hook *table, const char *name) {
    if (name[0] == '_' && name[1] == 'Z') return NULL; /* most names are those of C++ */
    for (struct hook *hook = table; hook->name; hook++)
        if (*hook->name == *name && !strcmp(hook->name, name)) return hook;
    return NULL;
}

static void write_slot(const struct dl_phdr_info *library, void **slot, void *value) {
    uintptr_t page_bytes = getpagesize();
    uintptr_t address = (uintptr_t)slot;
    bool is_data = false;
    bool is_protected = false;
    for (int index = 0; index < library->dlpi_phnum; index++) {
        const Elf64_Phdr *segment = &library->dlpi_phdr[index];
        uintptr_t start = library->dlpi_addr + segment->p_vaddr;
        uintptr_t end = start + segment->p_memsz;
        if (segment->p_type == PT_LOAD && segment->p_flags & PF_W) is_data |= start <= address && address < end;
        /* The dynamic linker rounds both ends down. */
        if (segment->p_type == PT_GNU_RELRO)
            is_protected |= (start & -page_bytes) <= address && address < (end & -page_bytes);
    }
    void *page = (void *)(address & -page_bytes);
    if (!is_data || (is_protected && mprotect(page, page_bytes, PROT_READ | PROT_WRITE))) return;
    *slot = value;
    if (is_protected) mprotect(page, page_bytes, PROT_READ);
}

/* Return a value of the dynamic section, or 0. */
static uintptr_t dynamic_value(const struct dl_phdr_info *library, long tag) {
    for (int index = 0; index < library->dlpi_phnum; index++) {
        if (library->dlpi_phdr[index].p_type != PT_DYNAMIC) continue;
        for (Elf64_Dyn *item = (void *)(library->dlpi_addr + library->dlpi_phdr[index].p_vaddr); item->d_tag; item++)
            if (item->d_tag == tag) return item->d_un.d_val;
    }
    return 0;
}

static void *dynamic_table(const struct dl_phdr_info *library, long tag) {
    uintptr_t value = dynamic_value(library, tag);
    /* A read-only dynamic section keeps its relative addresses. */
    return (void *)(value < library->dlpi_addr ? library->dlpi_addr + value : value);
}

static void patch_table(const struct dl_phdr_info *library, long table_tag, long size_tag, size_t first) {
    const Elf64_Rela *table = dynamic_table(library, table_tag);
    const Elf64_Sym *symbols = dynamic_table(library, DT_SYMTAB);
    const char *names = dynamic_table(library, DT_STRTAB);
    size_t count = dynamic_value(library, size_tag) / sizeof *table;
    bool is_interpreter = is_worker && is_part_of_python(library->dlpi_name);
    bool is_driver = is_among(library->dlpi_name, DRIVER);
    if (is_driver && active_hooks == recording_hooks) return;
    struct hook *wanted = is_driver ? driver_hooks : active_hooks;
    for (size_t index = first; index < count; index++) {
        const Elf64_Sym *symbol = &symbols[ELF64_R_SYM(table[index].r_info)];
        struct hook *hook = symbol->st_name && !symbol->st_shndx ? hook_named(wanted, names + symbol->st_name) : NULL;
        if (!hook || (is_interpreter && !hook->applies_to_interpreter)) continue;
        void **slot = (void **)(library->dlpi_addr + table[index].r_offset);
        /* A slot may be unbound, or bound to an older version. Anything else is a variable, which may have changed. */
        int type = ELF64_R_TYPE(table[index].r_info);
        bool is_original = type == JUMP_SLOT || type == GLOBAL_SLOT || *slot == hook->original;
        if (is_original && *slot && *slot != hook->replacement) write_slot(library, slot, hook->replacement);
    }
}

static bool defines_an_original(const struct dl_phdr_info *library) {
    for (int index = 0; index < library->dlpi_phnum; index++) {
        const Elf64_Phdr *segment = &library->dlpi_phdr[index];
        for (struct hook *hook = active_hooks; segment->p_type == PT_LOAD && hook->name; hook++)
            if ((uintptr_t)hook->original - (library->dlpi_addr + segment->p_vaddr) < segment->p_memsz) return true;
    }
    return false;
}

static int patch_library(struct dl_phdr_info *library, size_t size, void *data) {
    struct scan *scan = data;
    if (library->dlpi_adds != scan->loads) return 1;
    /* New libraries are at the end of the list, but an unload shifts the positions. */
    if (library->dlpi_subs != done.unloads) done.count = 0;
    done.unloads = library->dlpi_subs;
    done.loads = scan->loads;
    if (++scan->count <= done.count) return 0;
    done.count = scan->count;
    if (is_among(library->dlpi_name, UNTOUCHED) || !strcmp(library->dlpi_name, library_path)) return 0;
    /* A preloaded library that wraps the originals runs after the hooks, on translated paths. */
    if (*library->dlpi_name && defines_an_original(library)) return 0;
    patch_table(library, DT_RELA, DT_RELASZ, dynamic_value(library, DT_RELACOUNT));
    patch_table(library, DT_JMPREL, DT_PLTRELSZ, 0);
    return 0;
}

static int count_loads(struct dl_phdr_info *library, size_t size, void *data) {
    ((struct scan *)data)->loads = library->dlpi_adds;
    return library->dlpi_adds == done.loads ? -1 : 1;
}

static __attribute__((noinline)) void patch_new_libraries(void) {
    struct scan scan = {0};
    Dl_info unused;
    while (dl_iterate_phdr(count_loads, &scan) > 0) {
        /* A library is listed before it is relocated. This call waits until other threads' loads are complete. */
        dladdr(&state, &unused);
        if (!dl_iterate_phdr(patch_library, &scan)) return;
    }
}

/* Whoever loads a library calls dlsym before using it. ctypes and cffi also get the C library's functions here. */
void *hook_dlsym(void *handle, const char *name) {
    if (state->is_active || active_hooks == recording_hooks) {
        patch_new_libraries();
        struct hook *hook = handle == RTLD_NEXT ? NULL : hook_named(active_hooks, name);
        if (hook && hook->original && dlsym(handle, name) == hook->original) return hook->replacement;
    }
    /* RTLD_NEXT and RTLD_DEFAULT depend on the caller, so this must compile to a jump. */
    return dlsym(handle, name);
}

/* Give a program the environment that its parent has meant it to have. Returns whether this library was preloaded. */
static bool leave_environment(void) {
    for (char **variable = environ; variable && *variable; variable++) {
        char *last = strncmp(*variable, PRELOAD, strlen(PRELOAD)) ? NULL : strrchr(*variable, ':');
        if (!last || strcmp(last + 1, library_path)) continue;
        *last = 0;
        /* Not with unsetenv, which some shells define themselves. */
        if (!strcmp(*variable, PRELOAD))
            for (; *variable; variable++) variable[0] = variable[1];
        return true;
    }
    return false;
}

static void find_originals(struct hook *table) {
    for (struct hook *hook = table; hook->name; hook++) hook->original = dlsym(RTLD_DEFAULT, hook->name);
}

static __attribute__((constructor)) void start(void) {
    Dl_info found;
    int code = errno;
    dladdr(&state, &found);
    library_path = found.dli_fname;
    is_worker = !leave_environment();
    int descriptor = openat(UNFILTERED, library_path, O_RDONLY | O_CLOEXEC);
    /* The file has no state if a rank only tries whether its node can load the library. */
    bool has_state = lseek(descriptor, 0, SEEK_END) > STATE_OFFSET;
    state = has_state ? mmap(NULL, sizeof *state, PROT_READ, MAP_SHARED, descriptor, STATE_OFFSET) : MAP_FAILED;
    close(descriptor);
    if (state != MAP_FAILED && state->is_active) {
        filter_handles_writes = close(FILTER_PROBE) == 0;
        active_hooks = hooks;
        find_originals(driver_hooks);
    } else if (state != MAP_FAILED && !is_worker && start_recording()) {
        active_hooks = recording_hooks;
    }
    if (active_hooks) {
        find_originals(active_hooks);
        dlerror();
        patch_new_libraries();
    }
    errno = code;
}
