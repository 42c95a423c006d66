/* The replacements for the C library's functions. This library's own calls reach the originals.
 *
 * Call an original only by name. Its address may be that of a stub in the program, which leads back to the hook.
 */
#include "sandbox.h"
#include <dlfcn.h>
#include <pthread.h>
#include <spawn.h>
#include <stdarg.h>
#include <sys/socket.h>
#include <sys/statfs.h>
#include <sys/statvfs.h>
#include <sys/syscall.h>
#include <sys/time.h>
#include <sys/un.h>
#include <sys/xattr.h>
#include <time.h>
#include <utime.h>

/* conda's compilers may have the headers of glibc 2.17 and Linux 3.10. The node's C library is usually newer. */
#ifdef __x86_64__
enum { STATX_NUMBER = 332, RENAMEAT2_NUMBER = 316 };
#else
enum { STATX_NUMBER = 291, RENAMEAT2_NUMBER = 276 };
#endif
#ifndef RENAME_NOREPLACE
#define RENAME_NOREPLACE 1
#endif
#if __GLIBC__ == 2 && __GLIBC_MINOR__ < 28
/* These are null if the node's C library lacks them too. */
extern int libc_statx(int, const char *, int, unsigned, void *) __asm__("statx") __attribute__((weak));
extern int libc_renameat2(int, const char *, int, const char *, unsigned) __asm__("renameat2") __attribute__((weak));

static int any_statx(int at, const char *path, int flags, unsigned mask, void *out) {
    return libc_statx ? libc_statx(at, path, flags, mask, out) : syscall(STATX_NUMBER, at, path, flags, mask, out);
}

static int any_renameat2(int old_at, const char *old, int new_at, const char *new, unsigned flags) {
    if (libc_renameat2) return libc_renameat2(old_at, old, new_at, new, flags);
    return flags ? syscall(RENAMEAT2_NUMBER, old_at, old, new_at, new, flags) : renameat(old_at, old, new_at, new);
}
#define statx(...) any_statx(__VA_ARGS__)
#define renameat2(...) any_renameat2(__VA_ARGS__)
#endif

#define FOLLOWS(flags) (!((flags) & AT_SYMLINK_NOFOLLOW))

/* The seccomp filter also knows which files are hidden, so a program that has it leaves its changes to it. */
bool filter_handles_writes;

static bool is_sandboxed(void) { return state->is_active && state->exempt_thread != pthread_self(); }

static bool contains(const char *path) { return is_sandboxed() && !filter_handles_writes && path && *path; }

/* Prefer the caller's spelling, for which the kernel has its own rules and errors. */
static const char *spelled(const struct entry *entry, const char *path, const char *location) {
    return location == entry->path && !entry->is_diverted ? path : location;
}

/* Return the directory for a translated read. The filter's detour through the worker would slow compilers down. */
static int direct(int at, const char *path) { return filter_handles_writes && path && *path == '/' ? UNFILTERED : at; }

static bool writes(int flags) { return flags & (O_ACCMODE | O_CREAT | O_TRUNC) && !(flags & (O_DIRECTORY | O_PATH)); }

/* These three return the path to pass on, which may point into `entry`. The last two fail with NULL. */

static const char *to_read(struct entry *entry, int directory, const char *path, bool follow) {
    int code = errno;
    if (is_sandboxed() && path && *path && find(entry, directory, path, follow)) {
        path = spelled(entry, path, location_of(entry));
        ssize_t length = entry->is_alias && !follow ? readlink(strdupa(path), entry->copy, PATH_MAX - 1) : 0;
        if (length > 0) entry->copy[length] = 0;
    }
    errno = code;
    return path;
}

static const char *to_open(struct entry *entry, int directory, const char *path, int flags, mode_t mode) {
    bool follow = !(flags & O_NOFOLLOW) && !(flags & O_CREAT && flags & O_EXCL);
    if (!path) errno = EFAULT;
    if (!writes(flags)) return to_read(entry, directory, path, follow);
    if (!contains(path)) return path;
    int code = errno;
    const char *location = find(entry, directory, path, follow) ? for_open(entry, flags, mode) : NULL;
    if (!location) return NULL;
    errno = code;
    return spelled(entry, path, location);
}

static const char *to_create(struct entry *entry, int directory, const char *path, mode_t mode) {
    return to_open(entry, directory, path, O_CREAT | O_EXCL, mode);
}

/* Define a hook that translates its parameter `path`, and then makes `call`. */
#define READS(type, name, parameters, directory, follow, call) \
    static type hook_##name parameters {                       \
        struct entry entry;                                    \
        path = to_read(&entry, directory, path, follow);       \
        return call;                                           \
    }
#define CREATES(name, parameters, directory, mode, call)                      \
    static int hook_##name parameters {                                       \
        struct entry entry;                                                   \
        return (path = to_create(&entry, directory, path, mode)) ? call : -1; \
    }
/* A change of a real file's mode, owner, times or attributes is skipped, as in `View.for_metadata`. */
#define SETS(name, parameters, directory, follow, call)                                                    \
    static int hook_##name parameters {                                                                    \
        struct entry entry;                                                                                \
        if (!contains(path)) return call;                                                                  \
        if (!find(&entry, directory, path, follow)) return -1;                                             \
        path = location_of(&entry);                                                                        \
        return entry.is_shared || (path == entry.copy && !entry.is_alias) ? call : access(path, F_OK);     \
    }
#define SETS_OPEN(name, parameters, call) \
    static int hook_##name parameters { return is_jobs_file(descriptor) ? 0 : call; }
/* Define a hook in terms of another. */
#define SAME(name, parameters, call) \
    static int hook_##name parameters { return hook_##call; }

typedef const char *text;

static bool is_jobs_file(int descriptor) {
    char path[PATH_MAX];
    struct entry entry;
    if (!contains("/") || !descriptor_path(descriptor, path) || visible_path(path) != path) return false;
    return !access(path, F_OK) && find(&entry, AT_FDCWD, path, false) && !entry.is_shared;
}

/* Opening. On both architectures, a variadic `mode` is passed like a named one. */

static int hook_openat(int at, text path, int flags, mode_t mode) {
    struct entry entry;
    if (!(path = to_open(&entry, at, path, flags, mode))) return -1;
    return openat(writes(flags) ? at : direct(at, path), path, flags, mode);
}
SAME(open, (text path, int flags, mode_t mode), openat(AT_FDCWD, path, flags, mode))
SAME(creat, (text path, mode_t mode), open(path, O_WRONLY | O_CREAT | O_TRUNC, mode))

static int flags_of(text mode) {
    size_t length = strcspn(mode, ",");
    if (*mode == 'r') return memchr(mode, '+', length) ? O_RDWR : O_RDONLY;
    return O_WRONLY | O_CREAT | (*mode == 'w' ? O_TRUNC : O_APPEND) | (memchr(mode, 'x', length) ? O_EXCL : 0);
}

static FILE *hook_fopen(text path, text mode) {
    struct entry entry;
    return (path = to_open(&entry, AT_FDCWD, path, flags_of(mode), 0666)) ? fopen(path, mode) : NULL;
}

static FILE *hook_freopen(text path, text mode, FILE *stream) {
    struct entry entry;
    if (path && !(path = to_open(&entry, AT_FDCWD, path, flags_of(mode), 0666))) return NULL;
    return freopen(path, mode, stream);
}

static int hook_truncate(text path, off_t length) {
    struct entry entry;
    path = to_open(&entry, AT_FDCWD, path, O_WRONLY | (length ? 0 : O_TRUNC), 0);
    return path ? truncate(path, length) : -1;
}

/* Reading */

READS(int, fstatat, (int at, text path, void *out, int flags), at, FOLLOWS(flags),
      fstatat(direct(at, path), path, out, flags))
SAME(stat, (text path, void *out), fstatat(AT_FDCWD, path, out, 0))
SAME(lstat, (text path, void *out), fstatat(AT_FDCWD, path, out, AT_SYMLINK_NOFOLLOW))
SAME(__xstat, (int version, text path, void *out), stat(path, out))
SAME(__lxstat, (int version, text path, void *out), lstat(path, out))
SAME(__fxstatat, (int version, int at, text path, void *out, int flags), fstatat(at, path, out, flags))
READS(int, statx, (int at, text path, int flags, unsigned mask, void *out), at, FOLLOWS(flags),
      statx(direct(at, path), path, flags, mask, out))
READS(int, faccessat, (int at, text path, int mode, int flags), at, FOLLOWS(flags),
      faccessat(direct(at, path), path, mode, flags))
READS(int, access, (text path, int mode), AT_FDCWD, true, access(path, mode))
READS(int, eaccess, (text path, int mode), AT_FDCWD, true, eaccess(path, mode))
READS(int, statfs, (text path, void *out), AT_FDCWD, true, statfs(path, out))
READS(int, statvfs, (text path, void *out), AT_FDCWD, true, statvfs(path, out))
READS(long, pathconf, (text path, int name), AT_FDCWD, true, pathconf(path, name))
READS(ssize_t, readlink, (text path, char *out, size_t size), AT_FDCWD, false, readlink(path, out, size))
READS(ssize_t, readlinkat, (int at, text path, char *out, size_t size), at, false, readlinkat(at, path, out, size))
READS(ssize_t, getxattr, (text path, text key, void *out, size_t size), AT_FDCWD, true, getxattr(path, key, out, size))
READS(ssize_t, lgetxattr, (text path, text key, void *out, size_t size), AT_FDCWD, false,
      lgetxattr(path, key, out, size))
READS(ssize_t, listxattr, (text path, char *out, size_t size), AT_FDCWD, true, listxattr(path, out, size))
READS(ssize_t, llistxattr, (text path, char *out, size_t size), AT_FDCWD, false, llistxattr(path, out, size))
READS(int, chdir, (text path), AT_FDCWD, true, chdir(path))
READS(DIR *, opendir, (text path), AT_FDCWD, true, start_listing(opendir(path)))

static DIR *hook_fdopendir(int descriptor) { return start_listing(fdopendir(descriptor)); }

static char *hook_getcwd(char *out, size_t size) {
    if (!(out = getcwd(out, size))) return NULL;
    text path = visible_path(out);
    return memmove(out, path, strlen(path) + 1);
}

static char *hook_realpath(text path, char *out) {
    struct entry entry;
    text location = to_read(&entry, AT_FDCWD, path, true);
    if (location == path) return realpath(path, out);
    if (access(location, F_OK)) return NULL;
    return out ? strcpy(out, entry.path) : strdup(entry.path);
}

static __attribute__((noinline)) bool is_diverted(text path) {
    struct entry entry;
    return path && strchr(path, '/') && to_read(&entry, AT_FDCWD, path, true) != path;
}

__attribute__((noinline)) READS(void *, diverted_dlopen, (text path, int flags), AT_FDCWD, true, dlopen(path, flags))

/* dlopen searches its caller's RUNPATH, so the last call must compile to a jump. */
static void *hook_dlopen(text path, int flags) {
    if (is_diverted(path)) return hook_diverted_dlopen(path, flags);
    return dlopen(path, flags);
}

/* Creating */

CREATES(mkdirat, (int at, text path, mode_t mode), at, mode, mkdirat(at, path, mode))
CREATES(mkfifoat, (int at, text path, mode_t mode), at, 0666, mkfifoat(at, path, mode))
CREATES(mknodat, (int at, text path, mode_t mode, dev_t device), at, 0666, mknodat(at, path, mode, device))
CREATES(symlinkat, (text target, int at, text path), at, 0666, symlinkat(target, at, path))
SAME(mkdir, (text path, mode_t mode), mkdirat(AT_FDCWD, path, mode))
SAME(mkfifo, (text path, mode_t mode), mkfifoat(AT_FDCWD, path, mode))
SAME(mknod, (text path, mode_t mode, dev_t device), mknodat(AT_FDCWD, path, mode, device))
SAME(symlink, (text target, text path), symlinkat(target, AT_FDCWD, path))

/* Create a file with a new name, or with O_DIRECTORY a directory. The originals would not call the hooks. */
static int create_unique(char *pattern, int suffix_length, int flags) {
    long start = (long)strlen(pattern) - suffix_length - 6;
    if (start < 0 || suffix_length < 0 || strncmp(pattern + start, "XXXXXX", 6)) {
        errno = EINVAL;
        return -1;
    }
    for (int attempt = 0; attempt < TMP_MAX; attempt++) {
        struct timespec now;
        clock_gettime(CLOCK_REALTIME, &now);
        for (int index = 0; index < 6; index++, now.tv_nsec /= 26) pattern[start + index] = 'a' + now.tv_nsec % 26;
        int result = flags & O_DIRECTORY ? hook_mkdir(pattern, 0700)
                                         : hook_open(pattern, (flags & ~O_ACCMODE) | O_RDWR | O_CREAT | O_EXCL, 0600);
        if (result >= 0 || errno != EEXIST) return result;
    }
    return -1;
}

static int hook_mkostemps(char *pattern, int suffix_length, int flags) {
    return contains(pattern) ? create_unique(pattern, suffix_length, flags) : mkostemps(pattern, suffix_length, flags);
}
SAME(mkstemp, (char *pattern), mkostemps(pattern, 0, 0))
SAME(mkostemp, (char *pattern, int flags), mkostemps(pattern, 0, flags))
SAME(mkstemps, (char *pattern, int suffix_length), mkostemps(pattern, suffix_length, 0))

static char *hook_mkdtemp(char *pattern) {
    if (!contains(pattern)) return mkdtemp(pattern);
    return create_unique(pattern, 0, O_DIRECTORY) ? NULL : pattern;
}

/* Removing, renaming and linking */

static int hook_unlinkat(int at, text path, int flags) {
    struct entry entry;
    if (!contains(path)) return unlinkat(at, path, flags);
    return find(&entry, at, path, false) ? remove_entry(&entry, flags & AT_REMOVEDIR) : -1;
}
SAME(unlink, (text path), unlinkat(AT_FDCWD, path, 0))
SAME(rmdir, (text path), unlinkat(AT_FDCWD, path, AT_REMOVEDIR))

static int hook_remove(text path) {
    int result = hook_unlink(path);
    return result && errno == EISDIR ? hook_rmdir(path) : result;
}

static int hook_renameat2(int old_at, text old, int new_at, text new, unsigned flags) {
    struct entry source, target;
    if (!contains(old) || !contains(new)) return renameat2(old_at, old, new_at, new, flags);
    if (!find(&source, old_at, old, false) || !find(&target, new_at, new, false)) return -1;
    if (source.is_shared && target.is_shared) return renameat2(old_at, source.path, new_at, target.path, flags);
    if (!(flags & ~RENAME_NOREPLACE)) return rename_entry(&source, &target, !flags);
    errno = EINVAL;
    return -1;
}
SAME(renameat, (int old_at, text old, int new_at, text new), renameat2(old_at, old, new_at, new, 0))
SAME(rename, (text old, text new), renameat(AT_FDCWD, old, AT_FDCWD, new))

static int hook_linkat(int old_at, text old, int new_at, text new, int flags) {
    struct entry source, target;
    if (!contains(old) || !contains(new)) return linkat(old_at, old, new_at, new, flags);
    if (!find(&source, old_at, old, flags & AT_SYMLINK_FOLLOW) || !find(&target, new_at, new, false)) return -1;
    if (source.is_shared && target.is_shared) return linkat(old_at, source.path, new_at, target.path, flags);
    return link_entry(&source, &target);
}
SAME(link, (text old, text new), linkat(AT_FDCWD, old, AT_FDCWD, new, 0))

/* Wheels are built for old C libraries, so they make the newer calls by number. */
static long hook_syscall(long number, long a, long b, long c, long d, long e, long f) {
    switch (state->is_active ? number : -1) {
    case SYS_openat:
        return hook_openat(a, (text)b, c, d);
    case STATX_NUMBER:
        return hook_statx(a, (text)b, c, d, (void *)e);
    case RENAMEAT2_NUMBER:
        return hook_renameat2(a, (text)b, c, (text)d, e);
    default:
        return syscall(number, a, b, c, d, e, f);
    }
}

/* Metadata */

SETS(fchmodat, (int at, text path, mode_t mode, int flags), at, FOLLOWS(flags), fchmodat(at, path, mode, flags))
SETS(fchownat, (int at, text path, uid_t user, gid_t group, int flags), at, FOLLOWS(flags),
     fchownat(at, path, user, group, flags))
SETS(utimensat, (int at, text path, void *times, int flags), at, FOLLOWS(flags), utimensat(at, path, times, flags))
SETS(utime, (text path, void *times), AT_FDCWD, true, utime(path, times))
SETS(utimes, (text path, void *times), AT_FDCWD, true, utimes(path, times))
SETS(setxattr, (text path, text key, void *value, size_t size, int flags), AT_FDCWD, true,
     setxattr(path, key, value, size, flags))
SETS(removexattr, (text path, text key), AT_FDCWD, true, removexattr(path, key))
SAME(chmod, (text path, mode_t mode), fchmodat(AT_FDCWD, path, mode, 0))
SAME(chown, (text path, uid_t user, gid_t group), fchownat(AT_FDCWD, path, user, group, 0))
SAME(lchown, (text path, uid_t user, gid_t group), fchownat(AT_FDCWD, path, user, group, AT_SYMLINK_NOFOLLOW))
SETS_OPEN(fchmod, (int descriptor, mode_t mode), fchmod(descriptor, mode))
SETS_OPEN(fchown, (int descriptor, uid_t user, gid_t group), fchown(descriptor, user, group))
SETS_OPEN(futimens, (int descriptor, void *times), futimens(descriptor, times))

/* Unix sockets. One is real unless the warm-up has made its directory, or has removed the job's socket of that name. */

static int use_address(int descriptor, const struct sockaddr *address, socklen_t size, bool binds) {
    struct sockaddr_un local = {0};
    struct entry entry;
    if (state->is_active && address && size <= sizeof local) memcpy(&local, address, size);
    char *path = strndupa(local.sun_path, sizeof local.sun_path);
    if (local.sun_family != AF_UNIX || to_read(&entry, AT_FDCWD, path, true) == path || entry.is_shared)
        return binds ? bind(descriptor, address, size) : connect(descriptor, address, size);
    text location = binds ? for_creation(&entry, 0666) : location_of(&entry);
    if (!location) {
        if (errno == EEXIST) errno = EADDRINUSE;
        return -1;
    }
    /* The location may be too long for an address. */
    text name = strrchr(location, '/');
    int parent = openat(UNFILTERED, strndupa(location, name - location + 1), O_PATH | O_CLOEXEC);
    if (parent < 0) return -1;
    snprintf(local.sun_path, sizeof local.sun_path, "/proc/self/fd/%d%s", parent, name);
    int result = binds ? bind(descriptor, &local, sizeof local) : connect(descriptor, &local, sizeof local);
    close(parent);
    return result;
}

static int hook_bind(int socket, void *address, socklen_t size) { return use_address(socket, address, size, true); }
static int hook_connect(int socket, void *address, socklen_t size) { return use_address(socket, address, size, false); }

/* Programs. Each gets this library through LD_PRELOAD. */

static bool contains_programs(void) { return is_sandboxed() || active_hooks == recording_hooks; }

struct launch {
    bool searches; /* in PATH */
    bool spawns;   /* the other fields are the arguments of posix_spawn */
    pid_t *pid;
    void *actions;
    void *attributes;
};

static int launch_as_given(text path, char **words, char **variables, struct launch how) {
    if (!how.spawns) return how.searches ? execvpe(path, words, variables) : execve(path, words, variables);
    if (how.searches) return posix_spawnp(how.pid, path, how.actions, how.attributes, words, variables);
    return posix_spawn(how.pid, path, how.actions, how.attributes, words, variables);
}

static int launch(text path, char **words, char **variables, struct launch how) {
    if (!contains_programs()) return launch_as_given(path, words, variables, how);
    struct entry entry;
    if (!how.searches || strchr(path, '/')) path = to_read(&entry, AT_FDCWD, path, true);
    /* Another user cannot open the library, and the dynamic linker would complain. */
    if (faccessat(UNFILTERED, library_path, R_OK, 0)) return launch_as_given(path, words, variables, how);
    if (!state->is_active && !suits_in_path(path)) return launch_as_given(path, words, variables, how);
    size_t count = 0;
    while (variables && variables[count]) count++;
    char *extended[count + 2];
    size_t position = count;
    for (size_t index = 0; index < count; index++) {
        extended[index] = variables[index];
        if (!strncmp(variables[index], PRELOAD, strlen(PRELOAD))) position = index;
    }
    text others = position < count ? variables[position] : PRELOAD;
    char preload[strlen(others) + strlen(library_path) + 2];
    sprintf(preload, "%s:%s", others, library_path);
    extended[count] = NULL;
    extended[count + 1] = NULL;
    extended[position] = preload;
    return launch_as_given(path, words, extended, how);
}

static int hook_execve(text path, char **words, char **variables) {
    return launch(path, words, variables, (struct launch){.searches = false});
}
static int hook_execvpe(text path, char **words, char **variables) {
    return launch(path, words, variables, (struct launch){.searches = true});
}
SAME(execv, (text path, char **words), execve(path, words, environ))
SAME(execvp, (text path, char **words), execvpe(path, words, environ))

#define SPAWNS(name, searches)                                                                                       \
    static int hook_##name(pid_t *pid, text path, void *actions, void *attributes, char **words, char **variables) { \
        return launch(path, words, variables, (struct launch){searches, true, pid, actions, attributes});            \
    }
SPAWNS(posix_spawn, false)
SPAWNS(posix_spawnp, true)

#define EXECUTES_LIST(name, call)                                                           \
    static int hook_##name(text path, ...) {                                                \
        va_list list;                                                                       \
        size_t count = 1;                                                                   \
        for (va_start(list, path); va_arg(list, char *);) count++;                          \
        va_end(list);                                                                       \
        char *words[count];                                                                 \
        va_start(list, path);                                                               \
        for (size_t index = 0; index < count; index++) words[index] = va_arg(list, char *); \
        int result = hook_##call;                                                           \
        va_end(list);                                                                       \
        return result;                                                                      \
    }
EXECUTES_LIST(execl, execv(path, words))
EXECUTES_LIST(execlp, execvp(path, words))
EXECUTES_LIST(execle, execve(path, words, va_arg(list, char **)))

/* Return a command that runs `command` in a shell with this library. The caller frees it. */
static char *with_library(text command) {
    char *wrapped = malloc(4 * strlen(command) + strlen(library_path) + 64);
    if (!wrapped) return NULL;
    char *end = wrapped + sprintf(wrapped, PRELOAD "$LD_PRELOAD:%s exec /bin/sh -c '", library_path);
    for (; *command; command++) end = *command == '\'' ? stpcpy(end, "'\\''") : mempcpy(end, command, 1);
    strcpy(end, "' sh");
    return wrapped;
}

static int hook_system(text command) {
    if (!command || !contains_programs()) return system(command);
    char *wrapped = with_library(command);
    int result = wrapped ? system(wrapped) : -1;
    free(wrapped);
    return result;
}

static FILE *hook_popen(text command, text mode) {
    if (!contains_programs()) return popen(command, mode);
    char *wrapped = with_library(command);
    FILE *stream = wrapped ? popen(wrapped, mode) : NULL;
    free(wrapped);
    return stream;
}

/* NVIDIA's driver opens the files of cuModuleLoad and the like itself. It writes only to devices, its cache and logs. */

static int hook_driver_openat(int at, text path, int flags, mode_t mode) {
    return writes(flags) ? openat(at, path, flags, mode) : hook_openat(at, path, flags, mode);
}
SAME(driver_open, (text path, int flags, mode_t mode), driver_openat(AT_FDCWD, path, flags, mode))

static FILE *hook_driver_fopen(text path, text mode) {
    return writes(flags_of(mode)) ? fopen(path, mode) : hook_fopen(path, mode);
}

#define HOOK(name) {#name, hook_##name}
#define WITH_64(name) HOOK(name), {#name "64", hook_##name}
#define ALSO_IN_INTERPRETER(name) {#name, hook_##name, true}
#define OPENING(for_open, for_openat, for_fopen)                                                        \
    {"open", for_open}, {"open64", for_open}, {"__open_2", for_open}, {"__open64_2", for_open},         \
    {"openat", for_openat}, {"openat64", for_openat}, {"__openat_2", for_openat}, {"__openat64_2", for_openat}, \
    {"fopen", for_fopen}, {"fopen64", for_fopen}
#define LOOKING_UP                                                                                            \
    WITH_64(stat), WITH_64(lstat), WITH_64(fstatat), WITH_64(__xstat), WITH_64(__lxstat), WITH_64(__fxstatat), \
    HOOK(statx), HOOK(access), HOOK(faccessat), HOOK(realpath), {"__realpath_chk", hook_realpath}

struct hook driver_hooks[] = {OPENING(hook_driver_open, hook_driver_openat, hook_driver_fopen), LOOKING_UP, {NULL}};

struct hook hooks[] = {
    OPENING(hook_open, hook_openat, hook_fopen), WITH_64(creat), WITH_64(freopen), WITH_64(truncate),
    LOOKING_UP, HOOK(eaccess), {"euidaccess", hook_eaccess},
    WITH_64(statfs), WITH_64(statvfs), HOOK(pathconf), HOOK(readlink), HOOK(readlinkat),
    HOOK(getxattr), HOOK(lgetxattr), HOOK(listxattr), HOOK(llistxattr), HOOK(chdir), HOOK(getcwd),
    HOOK(opendir), HOOK(fdopendir), {"readdir", next_in_listing}, {"readdir64", next_in_listing},
    {"rewinddir", rewind_listing}, {"closedir", end_listing},
    HOOK(mkdir), HOOK(mkdirat), HOOK(mkfifo), HOOK(mkfifoat), HOOK(mknod), HOOK(mknodat), HOOK(symlink), HOOK(symlinkat),
    WITH_64(mkstemp), WITH_64(mkostemp), WITH_64(mkstemps), WITH_64(mkostemps), HOOK(mkdtemp),
    HOOK(unlink), HOOK(unlinkat), HOOK(rmdir), HOOK(remove),
    HOOK(rename), HOOK(renameat), HOOK(renameat2), HOOK(link), HOOK(linkat), HOOK(syscall),
    HOOK(chmod), HOOK(fchmod), HOOK(fchmodat), HOOK(chown), HOOK(lchown), HOOK(fchown), HOOK(fchownat),
    HOOK(utime), HOOK(utimes), HOOK(utimensat), HOOK(futimens), HOOK(setxattr), HOOK(removexattr),
    HOOK(execvp), HOOK(execvpe), HOOK(execl), HOOK(execlp), HOOK(execle), HOOK(popen),
    ALSO_IN_INTERPRETER(execv), ALSO_IN_INTERPRETER(execve), ALSO_IN_INTERPRETER(system),
    ALSO_IN_INTERPRETER(posix_spawn), ALSO_IN_INTERPRETER(posix_spawnp),
    ALSO_IN_INTERPRETER(bind), ALSO_IN_INTERPRETER(connect), ALSO_IN_INTERPRETER(dlopen), ALSO_IN_INTERPRETER(dlsym),
    {NULL},
};
