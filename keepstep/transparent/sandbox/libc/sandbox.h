/* Declarations that the library's files share. See README.md. */
#pragma once
#define _GNU_SOURCE
#include <dirent.h>
#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#define PRELOAD "LD_PRELOAD="

/* The Python modules have constants of the same names, which test_libraries.py compares with these. */
#define MARKERS ".keepstep-deleted-"
#define ALIAS "/././."
#define MAX_LINKS 40
#define RESERVED_BYTES (256 << 20)
#define UNFILTERED (-0x6B01)
#define FILTER_PROBE (-0x6B02)
#define STATE_OFFSET (1 << 20)
#define HEAD_BYTES 64
#define MAX_COPY_BYTES (1 << 20)
#define MAX_STEP_COPY_BYTES (16 << 20)
#define HIDDEN_VERSIONS ".keepstep-versions-"
#define STEP_VARIABLE "KEEPSTEP_CHANGE_STEP"

/* The memory that the worker shares with its children. `_State` in hooks.py has the same layout. */
struct state {
    volatile uint64_t is_active;
    volatile uint64_t exempt_thread; /* works outside the sandbox, and so do its programs */
    volatile uint64_t shared_bytes;
    char spool[PATH_MAX]; /* set for a rank's programs, which log their changes. No sandbox is active then. */
    char versions[PATH_MAX];
    char versions_mount[PATH_MAX];
    char root[PATH_MAX];
    char system_temporary[PATH_MAX];
    char temporary_names[PATH_MAX];
    char shared[1 << 16]; /* directories, each followed by a null byte */
};

/* Like `ShadowEntry` in shadow.py. */
struct entry {
    char copy[PATH_MAX]; /* the place in the tree */
    char *path;          /* canonical; points to the end of `copy` */
    bool is_private;
    bool is_masked;
    bool is_alias;
    bool is_merged;   /* a directory that is both in the tree and real */
    bool is_diverted; /* the kernel would resolve the caller's spelling differently */
    bool is_shared;
};

struct hook {
    const char *name;
    void *replacement;
    bool applies_to_interpreter;
    void *original;
};

extern struct state *state;
extern const char *library_path;
extern struct hook hooks[];
extern struct hook driver_hooks[];
extern struct hook recording_hooks[];
extern struct hook *active_hooks; /* `hooks`, `recording_hooks` or NULL */

/* tree.c. Functions that fail set errno, and return false, NULL or -1. */
bool starts_with(const char *text, const char *start);
bool is_within(const char *path, const char *folder);
bool exists(const char *path);
bool read_link(const char *path, char *target);
bool is_kernels(const char *path);
const char *shared_folder(const char *path);
const char *visible_path(const char *location);
bool descriptor_path(int descriptor, char *path);
bool find(struct entry *entry, int directory, const char *path, bool follow);
const char *location_of(const struct entry *entry);
const char *for_open(struct entry *entry, int flags, mode_t mode);
const char *for_creation(struct entry *entry, mode_t mode);
int remove_entry(struct entry *entry, bool is_directory);
int rename_entry(struct entry *source, struct entry *target, bool may_replace);
int link_entry(struct entry *source, struct entry *target);
DIR *start_listing(DIR *stream);
struct dirent *next_in_listing(DIR *stream);
void rewind_listing(DIR *stream);
int end_listing(DIR *stream);

/* calls.c */
extern bool filter_handles_writes;

/* record.c */
bool start_recording(void);
bool suits_in_path(const char *name);

/* linking.c */
void *hook_dlsym(void *handle, const char *name);
