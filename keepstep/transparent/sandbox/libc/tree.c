/* The shadow tree of shadow.py, for native code. Both work on the same files.
 *
 * Allocators open files, and so do children between vfork and exec. So only listings allocate memory, and nothing locks.
 * UNFILTERED, in place of a directory's descriptor, takes a call past the seccomp filter of children.py.
 */
#include "sandbox.h"
#include <sys/sendfile.h>
#include <sys/statvfs.h>

static bool fail(int code) {
    errno = code;
    return false;
}

bool starts_with(const char *text, const char *start) { return !strncmp(text, start, strlen(start)); }

bool is_within(const char *path, const char *folder) {
    size_t length = strlen(folder);
    return !strncmp(path, folder, length) && (!path[length] || path[length] == '/');
}

static bool is_dots(const char *name) { return !strcmp(name, ".") || !strcmp(name, ".."); }

/* Return the type and permissions of a file, or 0 if it is missing. */
static mode_t mode_of(const char *path) {
    struct stat status;
    return fstatat(UNFILTERED, path, &status, AT_SYMLINK_NOFOLLOW) ? 0 : status.st_mode;
}

bool read_link(const char *path, char *target) {
    ssize_t length = readlinkat(UNFILTERED, path, target, PATH_MAX - 1);
    if (length >= 0) target[length] = 0;
    return length >= 0;
}

static bool make_parents(const char *path) {
    char *parent = strndupa(path, strrchr(path, '/') - path);
    if (!*parent || mode_of(parent)) return true;
    return make_parents(parent) && (!mkdirat(UNFILTERED, parent, 0777) || errno == EEXIST);
}

static bool make_empty_file(const char *path) {
    int descriptor = make_parents(path) ? openat(UNFILTERED, path, O_CREAT | O_CLOEXEC, 0600) : -1;
    return descriptor >= 0 && !close(descriptor);
}

bool exists(const char *path) { return mode_of(path) != 0; }

/* Apply `action` to the file that marks the entry with this place in the tree as deleted. */
static bool with_marker(const char *copy, bool (*action)(const char *)) {
    const char *name = strrchr(copy, '/');
    char marker[strlen(copy) + sizeof MARKERS + 1];
    sprintf(marker, "%.*s/" MARKERS "%s", (int)(name - copy), copy, name);
    return action(marker);
}

/* Apply `action` to the file that marks a path in the system's temporary directory as shared. */
static bool with_temporary_name(const char *path, bool (*action)(const char *)) {
    size_t length = strlen(state->system_temporary);
    if (!is_within(path, state->system_temporary) || !path[length]) return false;
    const char *name = path + length + 1;
    char marker[strlen(state->temporary_names) + strlen(name) + 2];
    sprintf(marker, "%s/%.*s", state->temporary_names, (int)strcspn(name, "/"), name);
    return action(marker);
}

const char *shared_folder(const char *path) {
    const char *end = state->shared + __atomic_load_n(&state->shared_bytes, __ATOMIC_ACQUIRE);
    for (const char *folder = state->shared; folder < end; folder += strlen(folder) + 1)
        if (is_within(path, folder)) return folder;
    return NULL;
}

bool is_kernels(const char *path) {
    if (starts_with(path, "/dev/shm/")) return false;
    return is_within(path, "/proc") || is_within(path, "/sys") || is_within(path, "/dev");
}

const char *visible_path(const char *location) {
    if (!starts_with(location, state->root)) return location;
    const char *path = strchr(location + strlen(state->root), '/'); /* a listing's root has a suffix */
    return path ? path : "/";
}

bool descriptor_path(int descriptor, char *path) {
    char link[32] = "/proc/self/cwd";
    if (descriptor != AT_FDCWD) sprintf(link, "/proc/self/fd/%d", descriptor);
    return read_link(link, path) && *path == '/';
}

const char *location_of(const struct entry *entry) {
    bool is_real = entry->is_merged || !(entry->is_private || entry->is_masked);
    return is_real ? entry->path : entry->copy;
}

static void go_to_root(struct entry *entry) {
    entry->path = stpcpy(entry->copy, state->root);
    entry->is_private = true;
    entry->is_merged = true;
    entry->is_masked = false;
    entry->is_alias = false;
}

static void go_to_child(struct entry *entry, const char *name, size_t length) {
    sprintf(strchr(entry->path, 0), "/%.*s", (int)length, name);
    if (!entry->is_private) return;
    mode_t mode = mode_of(entry->copy);
    char start[sizeof ALIAS] = "";
    if (S_ISLNK(mode) && readlinkat(UNFILTERED, entry->copy, start, sizeof start - 1) < 0) mode = 0;
    entry->is_masked = entry->is_masked || with_marker(entry->copy, exists);
    entry->is_private = mode != 0;
    entry->is_alias = !strcmp(start, ALIAS);
    entry->is_merged = S_ISDIR(mode) && !entry->is_masked && S_ISDIR(mode_of(entry->path));
    entry->is_diverted |= location_of(entry) != entry->path;
}

/* Set `pending` to "start/rest". `rest` may be a part of it. */
static bool set_pending(char *pending, const char *start, const char *rest) {
    size_t length = strlen(start);
    if (length + strlen(rest) + 2 > PATH_MAX) return fail(ENAMETOOLONG);
    memmove(pending + length + 1, rest, strlen(rest) + 1);
    memcpy(pending, start, length);
    pending[length] = '/';
    return true;
}

/* Resolve a path as the caller gives it. */
bool find(struct entry *entry, int directory, const char *path, bool follow) {
    char pending[PATH_MAX];
    char target[PATH_MAX];
    bool is_absolute = *path == '/';
    if (!is_absolute && !descriptor_path(directory, target)) return fail(EBADF);
    const char *start = is_absolute ? path : target;
    if (!set_pending(pending, visible_path(start), is_absolute ? "" : path)) return false;
    entry->is_diverted = visible_path(start) != start;
    /* A cache on a file server is listed as it is spelled, until Python has used it. */
    entry->is_shared = shared_folder(pending) && !strstr(pending, "/../");
    go_to_root(entry);
    int links = 0;
    for (const char *rest = pending + strspn(pending, "/"); *rest; rest += strspn(rest, "/")) {
        const char *name = rest;
        size_t length = strcspn(name, "/");
        rest += length + strspn(name + length, "/");
        if (strlen(entry->copy) + length + 2 > PATH_MAX) return fail(ENAMETOOLONG);
        if (is_within(name, ".")) continue;
        if (is_within(name, "..")) {
            *target = 0;
        } else {
            go_to_child(entry, name, length);
            /* Only the kernel can follow the links in /proc. */
            if (!(follow || *rest) || entry->is_alias || is_within(entry->path, "/proc")) continue;
            if (!read_link(location_of(entry), target)) continue;
            if (++links > MAX_LINKS) return fail(ELOOP);
        }
        if (*entry->path) *strrchr(entry->path, '/') = 0;
        if (!set_pending(pending, visible_path(target), rest)) return false;
        if (*target != '/' && !set_pending(pending, entry->path, pending)) return false;
        rest = pending;
        go_to_root(entry);
    }
    if (!*entry->path) strcpy(entry->path, "/");
    entry->is_shared |= is_kernels(entry->path) || shared_folder(entry->path);
    entry->is_shared |= with_temporary_name(entry->path, exists);
    /* Communication libraries share segments there, which shm_open creates without passing a hook. */
    entry->is_shared |= is_within(entry->path, "/dev/shm") && !entry->is_diverted;
    entry->is_shared &= location_of(entry) == entry->path;
    return true;
}

static bool is_writable(const char *location) { return !faccessat(UNFILTERED, location, W_OK, 0); }

/* Create the entry's parent in the tree. Fails as the real change would: libraries choose another directory then. */
static bool prepare(const struct entry *entry) {
    struct entry parent;
    char *path = strndupa(entry->path, strrchr(entry->path, '/') - entry->path + 1);
    if (!find(&parent, AT_FDCWD, path, true) || !is_writable(location_of(&parent))) return false;
    return S_ISDIR(mode_of(location_of(&parent))) ? make_parents(entry->copy) : fail(ENOTDIR);
}

/* Copy all but the holes, which make up most of some databases. */
static bool copy_contents(int reader, int writer, const struct stat *status) {
    struct statvfs disk;
    uint64_t bytes = status->st_blocks * 512;
    uint64_t needed = bytes + (bytes < RESERVED_BYTES ? bytes : RESERVED_BYTES);
    if (!fstatvfs(writer, &disk) && needed > disk.f_bavail * disk.f_frsize) return fail(ENOSPC);
    for (off_t offset = 0; offset < status->st_size;) {
        off_t data = lseek(reader, offset, SEEK_DATA);
        if (data < 0 && errno == ENXIO) break;
        off_t end = data < 0 ? status->st_size : lseek(reader, data, SEEK_HOLE);
        offset = lseek(writer, data < 0 ? offset : data, SEEK_SET);
        ssize_t sent = sendfile(writer, reader, &offset, end - offset);
        if (sent < 0 && errno != EINTR) return false;
        if (!sent) break;
    }
    return !ftruncate(writer, status->st_size);
}

/* Copy a regular file. Other threads see the copy only once it is complete. */
static bool copy_file(const char *source, const char *target, bool with_contents, bool replaces) {
    static unsigned count;
    struct stat status;
    char partial[strlen(target) + sizeof MARKERS + 32];
    unsigned number = __atomic_add_fetch(&count, 1, __ATOMIC_RELAXED);
    sprintf(partial, "%.*s/" MARKERS "%d-%u", (int)(strrchr(target, '/') - target), target, getpid(), number);
    int reader = openat(UNFILTERED, source, O_CLOEXEC | (with_contents ? O_RDONLY : O_PATH));
    if (reader < 0) return false;
    int flags = O_WRONLY | O_CREAT | O_CLOEXEC;
    int writer = fstat(reader, &status) ? -1 : openat(UNFILTERED, partial, flags, status.st_mode & 0777);
    bool is_copied = writer >= 0 && (!with_contents || copy_contents(reader, writer, &status));
    /* Unlike a rename, a link keeps a copy that another thread has made meanwhile. */
    if (is_copied && (replaces || (linkat(UNFILTERED, partial, UNFILTERED, target, 0) && errno != EEXIST)))
        is_copied = !renameat(UNFILTERED, partial, UNFILTERED, target);
    int code = errno;
    unlinkat(UNFILTERED, partial, 0);
    close(reader);
    close(writer);
    return is_copied || fail(code);
}

/* Return the location at which to create a file with these permissions. */
const char *for_creation(struct entry *entry, mode_t mode) {
    if (exists(location_of(entry))) {
        errno = EEXIST;
        return NULL;
    }
    if (entry->is_shared) {
        const char *folder = shared_folder(entry->path);
        if (folder) make_parents(folder);
        return entry->path;
    }
    /* Like `Places.share_if_temporary`. */
    bool is_top_level = (size_t)(strrchr(entry->path, '/') - entry->path) == strlen(state->system_temporary);
    if (is_top_level && !(mode & 077) && !entry->is_masked && with_temporary_name(entry->path, make_empty_file))
        return entry->path;
    /* Like `Shadow._prepare_new`. */
    if (entry->is_alias) unlinkat(UNFILTERED, entry->copy, 0);
    return prepare(entry) ? entry->copy : NULL;
}

/* Return the location to open for writing with these flags. */
const char *for_open(struct entry *entry, int flags, mode_t mode) {
    if (flags & O_CREAT) {
        const char *created = for_creation(entry, flags & O_EXCL ? mode : 0666);
        if (created || errno != EEXIST || flags & O_EXCL) return created;
    }
    const char *location = location_of(entry);
    if (entry->is_shared) return location;
    mode_t found = mode_of(location);
    if (!found) return NULL;
    if (!entry->is_alias && (location == entry->copy || !S_ISREG(found))) return location;
    if (!is_writable(location) || !make_parents(entry->copy)) return NULL;
    return copy_file(location, entry->copy, !(flags & O_TRUNC), entry->is_alias) ? entry->copy : NULL;
}

static DIR *open_directory(const char *path) {
    int descriptor = openat(UNFILTERED, path, O_DIRECTORY | O_NOFOLLOW | O_CLOEXEC);
    return descriptor < 0 ? NULL : fdopendir(descriptor);
}

/* A real directory that is being listed, and its copy in the tree. Unused items are reused, and never freed. */
static struct listing {
    DIR *stream;
    DIR *changes;
    char copy[PATH_MAX];
    struct listing *next;
} *listings;

static struct listing *listing_of(DIR *stream) {
    struct listing *listing = __atomic_load_n(&listings, __ATOMIC_ACQUIRE);
    while (listing && listing->stream != stream) listing = listing->next;
    return listing;
}

static struct listing *add_listing(DIR *stream) {
    struct listing *listing;
    while ((listing = listing_of(NULL)))
        if (__sync_bool_compare_and_swap(&listing->stream, NULL, stream)) return listing;
    if (!(listing = malloc(sizeof *listing))) return NULL;
    listing->stream = stream;
    do listing->next = listings;
    while (!__sync_bool_compare_and_swap(&listings, listing->next, listing));
    return listing;
}

/* Have `next_in_listing` show the changes to a directory that was just opened. */
DIR *start_listing(DIR *stream) {
    char copy[2 * PATH_MAX];
    if (!stream || !state->is_active) return stream;
    int code = errno;
    DIR *changes = descriptor_path(dirfd(stream), stpcpy(copy, state->root)) ? open_directory(copy) : NULL;
    struct listing *listing = changes ? add_listing(stream) : NULL;
    if (listing) {
        listing->changes = changes;
        strcpy(listing->copy, copy);
    } else if (changes) {
        closedir(changes);
    }
    errno = code;
    return stream;
}

struct dirent *next_in_listing(DIR *stream) {
    struct listing *listing = listing_of(stream);
    struct dirent *item;
    int code = errno;
    while ((item = readdir(stream)) && listing && !is_dots(item->d_name)) {
        char copy[PATH_MAX + NAME_MAX + 2];
        sprintf(copy, "%s/%s", listing->copy, item->d_name);
        bool is_changed = exists(copy) || with_marker(copy, exists);
        errno = code; /* it tells the caller an error from the end */
        if (!is_changed) break;
    }
    if (!item && listing) {
        do item = readdir(listing->changes);
        while (item && (is_dots(item->d_name) || starts_with(item->d_name, MARKERS)));
    }
    if (item && item->d_type == DT_LNK && state->is_active) item->d_type = DT_UNKNOWN; /* it may be an alias */
    return item;
}

void rewind_listing(DIR *stream) {
    struct listing *listing = listing_of(stream);
    if (listing) rewinddir(listing->changes);
    rewinddir(stream);
}

int end_listing(DIR *stream) {
    struct listing *listing = stream ? listing_of(stream) : NULL;
    if (listing) {
        closedir(listing->changes);
        __atomic_store_n(&listing->stream, NULL, __ATOMIC_RELEASE);
    }
    return closedir(stream);
}

static const char *next_name(DIR *stream) {
    struct dirent *item;
    do item = next_in_listing(stream);
    while (item && is_dots(item->d_name));
    return item ? item->d_name : NULL;
}

static bool remove_copy(const char *copy) {
    DIR *stream = open_directory(copy);
    if (!stream) return !unlinkat(UNFILTERED, copy, 0);
    for (const char *name; (name = next_name(stream));) {
        char child[strlen(copy) + strlen(name) + 2];
        sprintf(child, "%s/%s", copy, name);
        remove_copy(child);
    }
    closedir(stream);
    return !unlinkat(UNFILTERED, copy, AT_REMOVEDIR);
}

static bool is_removable(const struct entry *entry, bool is_directory) {
    mode_t mode = mode_of(location_of(entry));
    if (!mode) return false;
    if (S_ISDIR(mode) != is_directory) return fail(is_directory ? ENOTDIR : EISDIR);
    DIR *stream = is_directory ? start_listing(open_directory(location_of(entry))) : NULL;
    bool is_empty = !stream || !next_name(stream);
    if (stream) end_listing(stream);
    return is_empty || fail(ENOTEMPTY);
}

static bool mask(const struct entry *entry) {
    return entry->is_masked || !exists(entry->path) || with_marker(entry->copy, make_empty_file);
}

int remove_entry(struct entry *entry, bool is_directory) {
    if (entry->is_shared) return unlinkat(UNFILTERED, entry->path, is_directory ? AT_REMOVEDIR : 0);
    if (!is_removable(entry, is_directory) || !prepare(entry) || !mask(entry)) return -1;
    return !entry->is_private || remove_copy(entry->copy) ? 0 : -1;
}

/* Move an entry to the location `target`, which is in the tree unless it is shared. */
static bool transfer(struct entry *source, const char *target, bool is_target_shared) {
    const char *location = location_of(source);
    mode_t mode = mode_of(location);
    if (location == source->copy && !is_target_shared)
        return mask(source) && !renameat(UNFILTERED, location, UNFILTERED, target);
    if (S_ISDIR(mode)) {
        DIR *stream = mkdirat(UNFILTERED, target, 0777) ? NULL : start_listing(open_directory(location));
        if (!stream) return false;
        bool is_moved = true;
        for (const char *name; is_moved && (name = next_name(stream));) {
            struct entry child;
            char child_target[strlen(target) + strlen(name) + 2];
            sprintf(child_target, "%s/%s", target, name);
            is_moved = find(&child, dirfd(stream), name, false) && transfer(&child, child_target, is_target_shared);
        }
        end_listing(stream);
        if (!is_moved) return false;
    } else if ((S_ISREG(mode) || source->is_alias) && (source->is_shared || is_target_shared)) {
        if (!copy_file(location, target, true, true)) return false;
    } else {
        char link[sizeof ALIAS + PATH_MAX];
        if (!read_link(location, link)) sprintf(link, ALIAS "%s", location);
        unlinkat(UNFILTERED, target, 0);
        if (symlinkat(link, UNFILTERED, target)) return false;
    }
    if (source->is_shared) return !remove_entry(source, S_ISDIR(mode));
    return mask(source) && (!exists(source->copy) || remove_copy(source->copy));
}

int rename_entry(struct entry *source, struct entry *target, bool may_replace) {
    mode_t mode = mode_of(location_of(source));
    if (!mode) return -1;
    bool replaces = exists(location_of(target));
    if (replaces && !may_replace) {
        errno = EEXIST;
        return -1;
    }
    if (!strcmp(source->path, target->path)) return 0;
    if (is_within(target->path, source->path)) {
        errno = EINVAL;
        return -1;
    }
    if ((!source->is_shared && !prepare(source)) || (!target->is_shared && !prepare(target))) return -1;
    /* A file is replaced in one step, because other threads may be reading it. */
    if (replaces && (S_ISDIR(mode) ? remove_entry(target, true) : !is_removable(target, false))) return -1;
    return transfer(source, target->is_shared ? target->path : target->copy, target->is_shared) ? 0 : -1;
}

/* A write through a hard link must not reach a real file, so the result may be a copy. */
int link_entry(struct entry *source, struct entry *target) {
    const char *location = for_creation(target, 0666);
    if (!location) return -1;
    if (location_of(source) == source->copy && location == target->copy)
        return linkat(UNFILTERED, source->copy, UNFILTERED, location, 0);
    return copy_file(location_of(source), location, true, false) ? 0 : -1;
}
