/* Logs the changes of a rank's program to the worker's spool, as `undo/tracker.py` and `undo/spool.py` do in Python.
 *
 * No hook here changes the result of its call. They run in signal handlers too, so nothing allocates or locks.
 */
#include "sandbox.h"
#include <elf.h>
#include <link.h>
#include <sys/sendfile.h>
#include <sys/statvfs.h>
#include <time.h>

#define MAX_STREAMS 8

/* The fields of a `LoggedChange` that a program knows. */
struct change {
    const char *kind;
    const char *path;
    const char *target;
    long long time_ns;
    long long start;
    long long size_bytes;
    const void *data;
    const struct stat *status;
    const char *version;
    long long voided_ns;
};

static long long step;

static long long now_ns(void) {
    struct timespec now;
    clock_gettime(CLOCK_REALTIME, &now);
    return now.tv_sec * 1000000000LL + now.tv_nsec;
}

/* ---- entries ---- */

static char *put_text(char *out, const char *text) {
    *out++ = '"';
    for (const unsigned char *next = (const void *)(text ?: ""); *next; next++) {
        if (*next < ' ' || *next == '"' || *next == '\\') out += sprintf(out, "\\u%04x", *next);
        else *out++ = *next;
    }
    return stpcpy(out, "\",");
}

static uint32_t crc32_of(const unsigned char *data, size_t size) {
    uint32_t sum = ~0u;
    for (size_t index = 0; index < size; index++) {
        sum ^= data[index];
        for (int bit = 0; bit < 8; bit++) sum = sum >> 1 ^ (0xEDB88320 & -(sum & 1));
    }
    return ~sum;
}

/* Log an entry, and return its time. */
static long long add(struct change change) {
    size_t text_bytes = strlen(change.path ?: "") + strlen(change.target ?: "") + strlen(change.version ?: "");
    char line[6 * text_bytes + 400];
    long long time_ns = change.time_ns ?: now_ns();
    char *out = line + sprintf(line, "\n[%lld,%lld,", step, time_ns);
    out = put_text(put_text(put_text(out, change.kind), change.path), change.target);
    out += sprintf(out, "%lld,%lld,[", change.start, change.size_bytes);
    size_t head_bytes = change.size_bytes < HEAD_BYTES ? change.size_bytes : HEAD_BYTES;
    if (change.data) out += sprintf(out, "%zu,%u", head_bytes, crc32_of(change.data, head_bytes));
    out = stpcpy(out, "],[");
    const struct stat *status = change.status;
    if (status)
        out += sprintf(out, "%llu,%lld,%lld,%u,%u", (unsigned long long)status->st_ino, (long long)status->st_size,
                       status->st_mtim.tv_sec * 1000000000LL + status->st_mtim.tv_nsec, status->st_mode, status->st_uid);
    if (change.voided_ns) out += sprintf(out, "%lld", change.voided_ns);
    out = stpcpy(put_text(stpcpy(out, "],"), change.version) - 1, "]\n");
    char path[strlen(state->spool) + sizeof "/log"];
    sprintf(path, "%s/log", state->spool);
    int descriptor = open(path, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0600);
    if (descriptor >= 0) {
        (void)!write(descriptor, line, out - line);
        close(descriptor);
    }
    return time_ns;
}

/* Withdraw the entry of a call that has failed, and return the call's result. */
static int unless_failed(int result, long long time_ns) {
    int code = errno;
    if (result < 0 && time_ns) add((struct change){"void", .voided_ns = time_ns});
    errno = code;
    return result;
}

/* ---- paths ---- */

static bool is_covered(const char *path) {
    bool is_communication = starts_with(path, "/dev/shm/");
    return !is_communication && !is_kernels(path) && !shared_folder(path) && !strstr(path, " (deleted)");
}

/* Write the canonical form of a path to `out`, and return whether its changes are logged. */
static bool locate(char *out, int directory, const char *path, bool follow) {
    if (!path || !*path || strlen(path) >= PATH_MAX) return false;
    if (starts_with(path, "/dev/std") || starts_with(path, "/dev/fd/") || starts_with(path, "/proc/")) return false;
    int descriptor = openat(directory, path, O_PATH | O_CLOEXEC | (follow ? 0 : O_NOFOLLOW));
    const char *name = "";
    if (descriptor < 0) {
        char *folder = strdupa(path);
        for (size_t end = strlen(folder); end > 1 && folder[end - 1] == '/'; end--) folder[end - 1] = 0;
        char *slash = strrchr(folder, '/');
        name = strdupa(slash ? slash + 1 : folder);
        if (slash) slash[1] = 0;
        descriptor = openat(directory, slash ? folder : ".", O_PATH | O_CLOEXEC);
    }
    if (descriptor < 0) return false;
    bool is_found = descriptor_path(descriptor, out) && strlen(out) + strlen(name) + 2 <= PATH_MAX;
    close(descriptor);
    if (is_found && *name) sprintf(strchr(out, 0) - !out[1], "/%s", name);
    return is_found && is_covered(out);
}

/* ---- versions ---- */

static bool has_room(const char *path, off_t bytes) {
    struct statvfs disk;
    return !statvfs(path, &disk) && (uint64_t)disk.f_bavail * disk.f_frsize >= (uint64_t)bytes;
}

static bool keep_copy(char *version, const char *path, const struct stat *status, long long time_ns) {
    static off_t copied_bytes;
    off_t left = status->st_size;
    if (left > MAX_COPY_BYTES || copied_bytes + left > MAX_STEP_COPY_BYTES || !has_room(state->spool, 16 * left))
        return false;
    copied_bytes += left;
    if (snprintf(version, PATH_MAX, "%s/version-%d-%lld", state->spool, getpid(), time_ns) >= PATH_MAX) return false;
    int writer = open(version, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
    if (writer < 0) return false;
    char target[PATH_MAX];
    int reader = S_ISLNK(status->st_mode) ? -1 : open(path, O_RDONLY | O_CLOEXEC);
    if (S_ISLNK(status->st_mode) && read_link(path, target)) left -= write(writer, target, strlen(target));
    for (ssize_t sent; left > 0 && (sent = sendfile(writer, reader, NULL, left)) > 0;) left -= sent;
    close(reader);
    close(writer);
    return !left || (unlink(version), false);
}

static bool link_into(char *version, const char *folder, const char *path, long long time_ns) {
    struct stat status;
    mkdir(strndupa(folder, strrchr(folder, '/') - folder), 0700);
    mkdir(folder, 0700);
    if (lstat(folder, &status) || !S_ISDIR(status.st_mode) || status.st_mode & 077) return false;
    if (status.st_uid != geteuid() && strcmp(folder, state->versions)) return false;
    return snprintf(version, PATH_MAX, "%s/version-%d-%lld", folder, getpid(), time_ns) < PATH_MAX && !link(path, version);
}

static bool keep_link(char *version, const char *path, const struct stat *status, long long time_ns) {
    if (!*state->versions || !has_room(path, 3 * status->st_size)) return false;
    if (is_within(path, state->versions_mount) && link_into(version, state->versions, path, time_ns)) return true;
    char *folder = strdupa(path);
    char top[strlen(path) + sizeof HIDDEN_VERSIONS + 16];
    *top = 0;
    struct stat above;
    for (char *slash; (slash = strrchr(folder, '/')) > folder;) {
        *slash = 0;
        if (lstat(folder, &above) || above.st_dev != status->st_dev) break;
        if (!access(folder, W_OK)) sprintf(top, "%s/" HIDDEN_VERSIONS "%u", folder, geteuid());
    }
    return *top && link_into(version, top, path, time_ns);
}

/* Leave the contents to the link. If that fails, the link must go, because it is about to be emptied too. */
static void replace_by_empty_file(const char *path, const struct stat *status, const char *version) {
    if (unlink(path)) {
        unlink(version);
        return;
    }
    int descriptor = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    fchmod(descriptor, status->st_mode & 07777);
    (void)!fchown(descriptor, -1, status->st_gid);
    close(descriptor);
}

/* Log a change that loses the present version of a file, and keep that. Returns 0 if there is no such file. */
static long long destroy(const char *kind, const char *path, bool empties) {
    long long time_ns = now_ns();
    struct stat status;
    if (lstat(path, &status)) return 0;
    bool is_removal = !strcmp(kind, "remove");
    if (!is_removal && !S_ISREG(status.st_mode)) return 0;
    /* Closing the copy's source would release the locks that the program has taken since it first opened the file. */
    static ino_t updated[MAX_STREAMS];
    static unsigned count;
    for (int index = 0; !strcmp(kind, "update") && index < MAX_STREAMS; index++)
        if (updated[index] == status.st_ino) return 0;
    updated[count++ % MAX_STREAMS] = strcmp(kind, "update") ? 0 : status.st_ino;
    char version[PATH_MAX];
    bool has_contents = S_ISREG(status.st_mode) || S_ISLNK(status.st_mode);
    bool is_copied = has_contents && keep_copy(version, path, &status, time_ns);
    bool may_link = is_removal || (empties && status.st_nlink == 1 && status.st_uid == geteuid() && !access(path, W_OK));
    bool is_linked = has_contents && !is_copied && may_link && keep_link(version, path, &status, time_ns);
    add((struct change){kind, path, .time_ns = time_ns, .status = &status, .version = is_copied || is_linked ? version : ""});
    if (is_linked && empties) replace_by_empty_file(path, &status, version);
    return time_ns;
}

/* ---- appends ---- */

/* The C library's streams write without passing a hook. So their appends are found afterwards, from the offset. */
static struct stream {
    dev_t device;
    ino_t inode;
    off_t logged_end;
    long long written_bytes; /* by the whole process, when `logged_end` was set */
    long long write_calls;
} streams[MAX_STREAMS];

static void count_writes(struct stream *stream) {
    char text[512] = "";
    int descriptor = open("/proc/self/io", O_RDONLY | O_CLOEXEC);
    (void)!read(descriptor, text, sizeof text - 1);
    close(descriptor);
    const char *bytes = strstr(text, "wchar:");
    const char *calls = strstr(text, "syscw:");
    stream->written_bytes = bytes ? atoll(bytes + strlen("wchar:")) : -1;
    stream->write_calls = calls ? atoll(calls + strlen("syscw:")) : -1;
}

static struct stream *stream_of(const struct stat *status) {
    for (struct stream *stream = streams; stream < streams + MAX_STREAMS; stream++)
        if (stream->inode == status->st_ino && stream->device == status->st_dev) return stream;
    return NULL;
}

static bool appends_to(int descriptor, char *path) {
    int flags = fcntl(descriptor, F_GETFL);
    return flags >= 0 && flags & O_APPEND && descriptor_path(descriptor, path) && is_covered(path);
}

/* Note that a file has no unlogged bytes of this process up to its present end. */
static void follow(int descriptor) {
    static unsigned count;
    int code = errno;
    char path[PATH_MAX];
    struct stat status;
    if (appends_to(descriptor, path) && !fstat(descriptor, &status) && S_ISREG(status.st_mode)) {
        struct stream *stream = stream_of(&status) ?: &streams[count++ % MAX_STREAMS];
        *stream = (struct stream){status.st_dev, status.st_ino, status.st_size};
        count_writes(stream);
    }
    errno = code;
}

static void log_stream(int descriptor) {
    char path[PATH_MAX];
    struct stat status;
    struct stream *stream = appends_to(descriptor, path) && !fstat(descriptor, &status) ? stream_of(&status) : NULL;
    off_t end = stream ? lseek(descriptor, 0, SEEK_CUR) : 0;
    if (!stream || end <= stream->logged_end) return;
    struct stream now;
    count_writes(&now);
    off_t size_bytes = end - stream->logged_end;
    off_t own_bytes = now.written_bytes < 0 ? size_bytes : now.written_bytes - stream->written_bytes;
    /* If other processes have appended in between, only a single write can be told from theirs. */
    if (own_bytes >= size_bytes || now.write_calls == stream->write_calls + 1) {
        size_bytes = own_bytes < size_bytes ? own_bytes : size_bytes;
        add((struct change){"append", path, .start = end - size_bytes, .size_bytes = size_bytes});
    } else if (own_bytes) {
        add((struct change){"unrecorded", .target = "a program's rows are mixed with those of others"});
    }
    stream->logged_end = end;
    count_writes(stream);
}

static ssize_t record_write(int descriptor, const void *data, size_t size) {
    int code = errno;
    char path[PATH_MAX];
    off_t start = size && data && appends_to(descriptor, path) ? lseek(descriptor, 0, SEEK_END) : -1;
    struct change change = {"append", path, .start = start, .size_bytes = size, .data = data};
    long long time_ns = start < 0 ? 0 : add(change);
    errno = code;
    ssize_t count = write(descriptor, data, size);
    if (!time_ns || count <= 0) return count ? unless_failed(count, time_ns) : 0;
    change.start = lseek(descriptor, 0, SEEK_CUR) - count;
    change.size_bytes = count;
    if (change.start != start || (size_t)count != size) { /* another process has appended in between */
        add(change);
        add((struct change){"void", .voided_ns = time_ns});
    }
    follow(descriptor);
    errno = code;
    return count;
}

static int record_fflush(FILE *stream) {
    int result = fflush(stream);
    int code = errno;
    log_stream(stream ? fileno(stream) : STDOUT_FILENO);
    errno = code;
    return result;
}

static int record_fclose(FILE *stream) {
    int code = errno;
    char path[PATH_MAX];
    int copy = appends_to(fileno(stream), path) ? fcntl(fileno(stream), F_DUPFD_CLOEXEC, 3) : -1;
    errno = code;
    int result = fclose(stream);
    code = errno;
    if (copy >= 0) {
        log_stream(copy);
        close(copy);
    }
    errno = code;
    return result;
}

static __attribute__((destructor)) void log_standard_output(void) {
    char path[PATH_MAX];
    if (active_hooks != recording_hooks) return;
    if (appends_to(STDOUT_FILENO, path)) record_fflush(stdout);
    log_stream(STDERR_FILENO);
}

/* ---- opening ---- */

static long long before_opening(int directory, const char *path, int flags) {
    int code = errno;
    char found[PATH_MAX];
    long long time_ns = 0;
    if (writes(flags) && locate(found, directory, path, !(flags & (O_NOFOLLOW | O_EXCL)))) {
        if (!exists(found) && flags & O_CREAT)
            add((struct change){flags & O_APPEND && !(flags & (O_TRUNC | O_EXCL)) ? "ensure" : "create", found});
        else if (!(flags & O_EXCL) && (flags & O_TRUNC || !(flags & O_APPEND)))
            time_ns = destroy(flags & O_TRUNC ? "rewrite" : "update", found, flags & O_TRUNC);
    }
    errno = code;
    return time_ns;
}

static int record_openat(int directory, const char *path, int flags, mode_t mode) {
    long long time_ns = before_opening(directory, path, flags);
    int descriptor = unless_failed(openat(directory, path, flags, mode), time_ns);
    if (descriptor >= 0 && flags & O_APPEND) follow(descriptor);
    return descriptor;
}

static int record_open(const char *path, int flags, mode_t mode) { return record_openat(AT_FDCWD, path, flags, mode); }
static int record_creat(const char *path, mode_t mode) { return record_open(path, O_WRONLY | O_CREAT | O_TRUNC, mode); }

static FILE *after_opening(FILE *stream, long long time_ns) {
    unless_failed(stream ? 0 : -1, time_ns);
    if (stream) follow(fileno(stream));
    return stream;
}

static FILE *record_fopen(const char *path, const char *mode) {
    long long time_ns = before_opening(AT_FDCWD, path, flags_of(mode));
    return after_opening(fopen(path, mode), time_ns);
}

static FILE *record_freopen(const char *path, const char *mode, FILE *stream) {
    long long time_ns = before_opening(AT_FDCWD, path, flags_of(mode));
    return after_opening(freopen(path, mode, stream), time_ns);
}

/* ---- names ---- */

static long long before_change(const char *kind, int directory, const char *path, bool follows) {
    int code = errno;
    char found[PATH_MAX];
    long long time_ns = locate(found, directory, path, follows) ? destroy(kind, found, false) : 0;
    errno = code;
    return time_ns;
}

static void before_creation(int directory, const char *path, const char *kind) {
    int code = errno;
    char found[PATH_MAX];
    if (locate(found, directory, path, false) && !exists(found)) add((struct change){kind, found});
    errno = code;
}

static int record_truncate(const char *path, off_t length) {
    long long time_ns = before_change("rewrite", AT_FDCWD, path, true);
    return unless_failed(truncate(path, length), time_ns);
}

static int record_unlinkat(int directory, const char *path, int flags) {
    long long time_ns = before_change("remove", directory, path, false);
    return unless_failed(unlinkat(directory, path, flags), time_ns);
}

static int record_unlink(const char *path) { return record_unlinkat(AT_FDCWD, path, 0); }
static int record_rmdir(const char *path) { return record_unlinkat(AT_FDCWD, path, AT_REMOVEDIR); }

static int record_remove(const char *path) {
    long long time_ns = before_change("remove", AT_FDCWD, path, false);
    return unless_failed(remove(path), time_ns);
}

static int record_renameat2(int old_at, const char *old, int new_at, const char *new, unsigned flags) {
    int code = errno;
    char source[PATH_MAX];
    char target[PATH_MAX];
    struct stat status;
    bool has_source = locate(source, old_at, old, false);
    bool has_target = locate(target, new_at, new, false);
    bool is_futile = has_source && (lstat(source, &status) || (has_target && !strcmp(source, target)));
    long long removal_ns = 0;
    long long rename_ns = 0;
    if (flags & ~RENAME_NOREPLACE) {
        add((struct change){"unrecorded", .target = "a program has exchanged two files"});
    } else if (!is_futile && !(flags && has_target && exists(target)) && (has_source || has_target)) {
        removal_ns = destroy("remove", has_target ? target : source, false);
        if (has_target)
            rename_ns = add(has_source ? (struct change){"rename", source, target, .status = &status}
                                       : (struct change){"create", target});
    }
    errno = code;
    return unless_failed(unless_failed(renameat2(old_at, old, new_at, new, flags), rename_ns), removal_ns);
}

static int record_renameat(int old_at, const char *old, int new_at, const char *new) {
    return record_renameat2(old_at, old, new_at, new, 0);
}

static int record_rename(const char *old, const char *new) { return record_renameat(AT_FDCWD, old, AT_FDCWD, new); }

/* Nothing tells whether the program would accept an existing directory, which others may then use too. */
static int record_mkdirat(int directory, const char *path, mode_t mode) {
    before_creation(directory, path, "ensure");
    return mkdirat(directory, path, mode);
}

static int record_mkdir(const char *path, mode_t mode) { return record_mkdirat(AT_FDCWD, path, mode); }

static int record_linkat(int old_at, const char *old, int new_at, const char *new, int flags) {
    before_creation(new_at, new, "create");
    return linkat(old_at, old, new_at, new, flags);
}

static int record_link(const char *old, const char *new) { return record_linkat(AT_FDCWD, old, AT_FDCWD, new, 0); }

static int record_symlinkat(const char *target, int directory, const char *path) {
    before_creation(directory, path, "create");
    return symlinkat(target, directory, path);
}

static int record_symlink(const char *target, const char *path) { return record_symlinkat(target, AT_FDCWD, path); }

/* The name is known only afterwards. Without an entry, its rename would be taken for that of an old file. */
static int record_mkostemps(char *pattern, int suffix_length, int flags) {
    int descriptor = mkostemps(pattern, suffix_length, flags);
    int code = errno;
    char path[PATH_MAX];
    if (descriptor >= 0 && descriptor_path(descriptor, path) && is_covered(path)) add((struct change){"create", path});
    errno = code;
    return descriptor;
}

static int record_mkstemp(char *pattern) { return record_mkostemps(pattern, 0, 0); }
static int record_mkostemp(char *pattern, int flags) { return record_mkostemps(pattern, 0, flags); }
static int record_mkstemps(char *pattern, int suffix_length) { return record_mkostemps(pattern, suffix_length, 0); }

#define RECORD(name) {#name, record_##name}
#define RECORD_64(name) RECORD(name), {#name "64", record_##name}

struct hook recording_hooks[] = {
    OPENING(record_open, record_openat, record_fopen), RECORD_64(creat), RECORD_64(freopen), RECORD_64(truncate),
    RECORD(write), RECORD(fflush), {"fflush_unlocked", record_fflush}, RECORD(fclose),
    RECORD(unlink), RECORD(unlinkat), RECORD(rmdir), RECORD(remove), RECORD(rename), RECORD(renameat), RECORD(renameat2),
    RECORD(mkdir), RECORD(mkdirat), RECORD(link), RECORD(linkat), RECORD(symlink), RECORD(symlinkat),
    RECORD_64(mkstemp), RECORD_64(mkostemp), RECORD_64(mkstemps), RECORD_64(mkostemps),
    HOOK(execv), HOOK(execve), HOOK(execvp), HOOK(execvpe), HOOK(execl), HOOK(execlp), HOOK(execle),
    HOOK(posix_spawn), HOOK(posix_spawnp), HOOK(system), HOOK(popen), HOOK(dlsym),
    {NULL},
};

/* Return whether this process is a program whose changes are to be logged, and prepare that. */
bool start_recording(void) {
    const char *variable = getenv(STEP_VARIABLE);
    if (!*state->spool || !variable) return false;
    step = atoll(variable);
    follow(STDOUT_FILENO);
    follow(STDERR_FILENO);
    return true;
}

/* ---- which programs can load this library ---- */

static int find_own_interpreter(struct dl_phdr_info *program, size_t size, void *result) {
    for (const Elf64_Phdr *segment = program->dlpi_phdr; segment < program->dlpi_phdr + program->dlpi_phnum; segment++)
        if (segment->p_type == PT_INTERP) *(const char **)result = (const char *)(program->dlpi_addr + segment->p_vaddr);
    return 1;
}

static const char *own_interpreter;

static __attribute__((constructor)) void note_own_interpreter(void) { dl_iterate_phdr(find_own_interpreter, &own_interpreter); }

/* A program with another C library would fail to start with this library, which must not happen to a healthy job. */
__attribute__((visibility("default"))) bool keepstep_suits(const char *path, int depth) {
    union {
        char text[PATH_MAX];
        Elf64_Ehdr header;
    } start = {""};
    int descriptor = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK);
    ssize_t size = read(descriptor, start.text, sizeof start.text - 1);
    close(descriptor);
    if (size > 2 && starts_with(start.text, "#!")) {
        char *interpreter = start.text + 2 + strspn(start.text + 2, " \t");
        interpreter[strcspn(interpreter, " \t\n")] = 0;
        return depth < 4 && keepstep_suits(interpreter, depth + 1);
    }
    if (size < (ssize_t)sizeof start.header || memcmp(start.text, ELFMAG, SELFMAG) || start.text[EI_CLASS] != ELFCLASS64)
        return false;
    for (int index = 0; index < start.header.e_phnum && own_interpreter; index++) {
        Elf64_Phdr segment;
        size_t offset = start.header.e_phoff + index * sizeof segment;
        if (offset + sizeof segment > (size_t)size) break;
        memcpy(&segment, start.text + offset, sizeof segment);
        if (segment.p_type == PT_INTERP)
            return segment.p_offset < (size_t)size && !strcmp(start.text + segment.p_offset, own_interpreter);
    }
    return false;
}

/* Like `keepstep_suits`, for a name that the C library looks up in PATH. */
bool suits_in_path(const char *name) {
    if (strchr(name, '/')) return keepstep_suits(name, 0);
    for (const char *folder = getenv("PATH") ?: "/bin:/usr/bin";; folder++) {
        int length = strcspn(folder, ":");
        char path[length + strlen(name) + 3];
        sprintf(path, "%.*s/%s", length ?: 1, length ? folder : ".", name);
        if (!access(path, X_OK)) return keepstep_suits(path, 0);
        if (!*(folder += length)) return false;
    }
}
