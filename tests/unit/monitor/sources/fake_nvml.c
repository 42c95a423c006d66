/* A fake libnvidia-ml.so.1 that reads GPU state from a file of "name number" lines on every call.

   FAKE_NVML is the file's path. "gpus N" sets the GPU count, and "N.name" a value of GPU N; missing values are unsupported.
   "N.lost 1" makes all calls on the GPU fail, and on any event set that contains it. "N.uuid M" sets the UUID to GPU-M,
   and "N.bus B" the PCI bus. "N.open_error E" is the error for its handle, and "N.links L" its NVLink count (2).
   "event.I" is the I-th event, encoded as gpu * 10000000000 + type * 100000 + data. */
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { SUCCESS = 0, NOT_SUPPORTED = 3, TIMEOUT = 10, LOST = 15 };

typedef unsigned long long u64;

static int delivered; /* events already delivered */
static unsigned registered; /* bitmask of the GPUs registered for events */

static int find(const char *name, long long *value)
{
    const char *path = getenv("FAKE_NVML");
    FILE *file = path ? fopen(path, "r") : NULL;
    char key[64];
    int found = 0;
    while (file && !found && fscanf(file, "%63s %lld", key, value) == 2)
        found = strcmp(key, name) == 0;
    if (file)
        fclose(file);
    return found;
}

static long gpu_of(const void *handle) { return (long)handle - 1; }

static int of(const void *handle, const char *name, long long *value)
{
    char key[64];
    snprintf(key, sizeof key, "%ld.lost", gpu_of(handle));
    if (find(key, value) && *value)
        return LOST;
    snprintf(key, sizeof key, "%ld.%s", gpu_of(handle), name);
    return find(key, value) ? SUCCESS : NOT_SUPPORTED;
}

static int whole(const void *handle, const char *name, unsigned *out)
{
    long long value = 0;
    int status = of(handle, name, &value);
    *out = (unsigned)value;
    return status;
}

int nvmlInitWithFlags(unsigned flags) { (void)flags; return SUCCESS; }
int nvmlShutdown(void) { return SUCCESS; }
const char *nvmlErrorString(int code) { return code == LOST ? "GPU is lost" : code == NOT_SUPPORTED ? "Not Supported" : "?"; }

int nvmlDeviceGetCount_v2(unsigned *count)
{
    long long value = 0;
    find("gpus", &value);
    *count = (unsigned)value;
    return SUCCESS;
}

int nvmlDeviceGetHandleByIndex_v2(unsigned index, void **handle)
{
    unsigned error = 0;
    *handle = (void *)(long)(index + 1);
    return whole(*handle, "open_error", &error) == SUCCESS ? (int)error : SUCCESS;
}

int nvmlDeviceGetIndex(void *handle, unsigned *index) { *index = (unsigned)gpu_of(handle); return SUCCESS; }

int nvmlDeviceGetUUID(void *handle, char *out, unsigned length)
{
    long long value = 0;
    int status = of(handle, "uuid", &value);
    snprintf(out, length, "GPU-%lld", value);
    return status;
}

int nvmlDeviceGetPciInfo_v3(void *handle, struct { char legacy[16]; unsigned domain, bus, device, id, subsystem; char address[32]; } *out)
{
    memset(out, 0, sizeof *out);
    return whole(handle, "bus", &out->bus);
}

int nvmlDeviceGetTemperature(void *handle, int sensor, unsigned *out) { (void)sensor; return whole(handle, "temperature", out); }

int nvmlDeviceGetTemperatureThreshold(void *handle, int which, unsigned *out)
{
    return whole(handle, which == 1 ? "slowdown" : which == 2 ? "memory_max" : "shutdown", out);
}

int nvmlDeviceGetMarginTemperature(void *handle, struct { unsigned version; int margin; } *out)
{
    return whole(handle, "margin", (unsigned *)&out->margin);
}

int nvmlDeviceGetTotalEccErrors(void *handle, int corrected, int aggregate, u64 *out)
{
    long long value = 0;
    int status = corrected != 1 ? NOT_SUPPORTED : of(handle, aggregate ? "ecc_aggregate" : "ecc_volatile", &value);
    *out = (u64)value;
    return status;
}

int nvmlDeviceGetRemappedRows(void *handle, unsigned *correct, unsigned *uncorrect, unsigned *pending, unsigned *failed)
{
    whole(handle, "rows_correctable", correct);
    whole(handle, "rows_uncorrectable", uncorrect);
    int status = whole(handle, "rows_pending", pending);
    return status ? status : whole(handle, "rows_failed", failed);
}

int nvmlDeviceGetSramEccErrorStatus(void *handle, unsigned char *out) /* the flag is the struct's last field */
{
    return whole(handle, "sram_threshold", (unsigned *)(out + 96));
}

int nvmlDeviceGetCurrentClocksEventReasons(void *handle, u64 *out)
{
    long long value = 0;
    int status = of(handle, "clocks", &value);
    *out = (u64)value;
    return status;
}

int nvmlDeviceGetNvLinkErrorCounter(void *handle, unsigned link, unsigned counter, u64 *out)
{
    long long value = 0;
    long long links = 0;
    if (of(handle, "links", &links) != SUCCESS)
        links = 2;
    int status = link >= links ? NOT_SUPPORTED : of(handle, counter == 1 ? "link_recoveries" : "link_crc", &value);
    *out = (u64)value;
    return status;
}

int nvmlDeviceGetPcieReplayCounter(void *handle, unsigned *out) { return whole(handle, "replays", out); }

int nvmlDeviceGetMemoryInfo(void *handle, u64 *out) /* total, free, used */
{
    long long used = 0;
    int status = of(handle, "memory_used", &used);
    out[0] = 100, out[1] = 100 - (u64)used, out[2] = (u64)used;
    return status;
}

int nvmlDeviceGetHandleByUUID(const char *uuid, void **handle) { *handle = (void *)(long)(atoi(uuid + 4) + 1); return SUCCESS; }

typedef struct { unsigned pid; u64 memory; unsigned gpu_instance, compute_instance; } Process;

/* "N.process P": one process has a context on GPU N. */
int nvmlDeviceGetComputeRunningProcesses_v3(void *handle, unsigned *count, Process *out)
{
    long long pid = 0;
    int status = of(handle, "process", &pid);
    if (status || !pid)
        return *count = 0, status == LOST ? LOST : SUCCESS;
    if (*count == 0)
        return *count = 1, 7; /* NVML_ERROR_INSUFFICIENT_SIZE */
    *count = 1;
    *out = (Process){(unsigned)pid, 1 << 20, 0, 0};
    return SUCCESS;
}

typedef struct {
    unsigned field, scope;
    long long timestamp, latency;
    unsigned type;
    int status;
    union { unsigned whole; u64 wide; } value;
} Field;

int nvmlDeviceGetFieldValues(void *handle, int count, Field *fields)
{
    char name[32];
    for (int i = 0; i < count; i++) {
        snprintf(name, sizeof name, "field%u", fields[i].field);
        fields[i].value.wide = 0;
        fields[i].status = fields[i].scope > 1 ? NOT_SUPPORTED : whole(handle, name, &fields[i].value.whole);
        if (fields[i].status == LOST)
            return LOST;
    }
    return SUCCESS;
}

int nvmlDeviceGetSupportedEventTypes(void *handle, u64 *out) { (void)handle; *out = 0x800b; return SUCCESS; }
int nvmlEventSetCreate(void **set) { *set = &delivered; registered = 0; return SUCCESS; }

int nvmlDeviceRegisterEvents(void *handle, u64 types, void *set)
{
    long long value = 0;
    (void)set;
    if (of(handle, "lost", &value) == LOST)
        return LOST;
    registered |= 1u << gpu_of(handle);
    return types & 0x8 ? SUCCESS : NOT_SUPPORTED;
}

int nvmlEventSetFree(void *set) { (void)set; return SUCCESS; }

typedef struct { void *device; u64 type, data; unsigned gpu_instance, compute_instance; } Event;

int nvmlEventSetWait_v2(void *set, Event *event, unsigned timeout_ms)
{
    (void)set, (void)timeout_ms;
    char name[32];
    long long value = 0;
    for (long gpu = 0; gpu < 32; gpu++)
        if (registered >> gpu & 1 && of((void *)(gpu + 1), "lost", &value) == LOST)
            return LOST;
    snprintf(name, sizeof name, "event.%d", delivered);
    if (!find(name, &value))
        return TIMEOUT;
    delivered++;
    event->device = (void *)(long)(value / 10000000000 + 1);
    event->type = (u64)(value / 100000 % 100000);
    event->data = (u64)(value % 100000);
    return SUCCESS;
}
