/* Answers the calls of CUDA's runtime and driver that torch makes, for one GPU in host memory.
 * Kernels do nothing. Arguments that a function ignores are not declared. */
#include <stdlib.h>
#include <string.h>
#include "driver_types.h"

#define MEMORY_BYTES (16ull << 30)
#define DRIVER_VERSION 13020

static int has_context;
static size_t handles;
int stand_in_status; /* cudaErrorAssert once a kernel has failed; stand_in_kernels.py sets it */

#define SUCCEEDS(name) int name() { return cudaSuccess; }
#define REPORTS_STATUS(name) int name() { return stand_in_status; }
#define ANSWERS(name, value) int name(int *out) { *out = value; return cudaSuccess; }
#define SAME_AS(name, other) int name() __attribute__((alias(#other)));

/* The device */

static int is_hidden(void) {
    const char *visible = getenv("CUDA_VISIBLE_DEVICES");
    return visible && !*visible;
}

ANSWERS(cudaGetDeviceCount, !is_hidden())
ANSWERS(nvmlDeviceGetCount_v2, 1)
ANSWERS(cudaGetDevice, 0)
ANSWERS(cudaDriverGetVersion, DRIVER_VERSION)
ANSWERS(cuDriverGetVersion, DRIVER_VERSION)
ANSWERS(cudaDeviceGetAttribute, 1024)
ANSWERS(cudaDeviceCanAccessPeer, 0)
SUCCEEDS(cuInit)
SUCCEEDS(nvmlInit)
SUCCEEDS(nvmlInit_v2)

int cudaSetDevice(int index) {
    has_context = 1;
    return index == 0 ? cudaSuccess : cudaErrorInvalidDevice;
}

int cuDevicePrimaryCtxGetState(int index, unsigned *flags, int *is_active) {
    *flags = 0;
    *is_active = has_context;
    return cudaSuccess;
}

int cudaGetDeviceProperties(struct cudaDeviceProp *properties) {
    *properties = (struct cudaDeviceProp){
        .name = "stand-in",
        .major = 9,
        .totalGlobalMem = MEMORY_BYTES,
        .sharedMemPerBlock = 48 << 10,
        .multiProcessorCount = 100,
        .warpSize = 32,
        .maxThreadsPerBlock = 1024,
        .maxThreadsPerMultiProcessor = 2048,
        .maxThreadsDim = {1024, 1024, 64},
        .maxGridSize = {0x7fffffff, 65535, 65535},
    };
    return cudaSuccess;
}

int cudaGetDriverEntryPointByVersion(
    const char *name, void **function, unsigned version, unsigned long long flags, int *result
) {
    int is_context_state = strcmp(name, "cuDevicePrimaryCtxGetState") == 0;
    *function = is_context_state ? (void *)cuDevicePrimaryCtxGetState : (void *)cuInit;
    if (result) *result = cudaDriverEntryPointSuccess;
    return cudaSuccess;
}

/* Memory */

int cudaMalloc(void **address, size_t size) {
    has_context = 1;
    return posix_memalign(address, 512, size + 1) ? cudaErrorMemoryAllocation : cudaSuccess;
}

int cudaFree(void *address) {
    free(address);
    return cudaSuccess;
}

int cudaMemcpy(void *target, const void *source, size_t size) {
    memmove(target, source, size);
    return cudaSuccess;
}

int cudaMemset(void *target, int value, size_t size) {
    memset(target, value, size);
    return cudaSuccess;
}

int cudaMemGetInfo(size_t *available, size_t *total) {
    *available = *total = MEMORY_BYTES;
    return cudaSuccess;
}

int cudaPointerGetAttributes(struct cudaPointerAttributes *attributes) {
    memset(attributes, 0, sizeof *attributes);
    return cudaSuccess;
}

SAME_AS(cudaHostAlloc, cudaMalloc)
SAME_AS(cudaMallocHost, cudaMalloc)
SAME_AS(cudaFreeHost, cudaFree)
SAME_AS(cudaMemcpyAsync, cudaMemcpy)
SAME_AS(cudaMemsetAsync, cudaMemset)
SUCCEEDS(cudaHostRegister)
SUCCEEDS(cudaHostUnregister)

/* Streams and events, on which everything has always finished */

int cudaStreamCreate(size_t *handle) {
    *handle = __sync_add_and_fetch(&handles, 16);
    return cudaSuccess;
}

int cudaStreamIsCapturing(void *stream, int *status) {
    *status = cudaStreamCaptureStatusNone;
    return cudaSuccess;
}

int cudaDeviceGetStreamPriorityRange(int *least, int *greatest) {
    *least = 0;
    *greatest = -3;
    return cudaSuccess;
}

SAME_AS(cudaStreamCreateWithFlags, cudaStreamCreate)
SAME_AS(cudaStreamCreateWithPriority, cudaStreamCreate)
SAME_AS(cudaEventCreate, cudaStreamCreate)
SAME_AS(cudaEventCreateWithFlags, cudaStreamCreate)
SAME_AS(cuCtxGetCurrent, cudaStreamCreate)
SAME_AS(cudaStreamGetCaptureInfo, cudaStreamIsCapturing)
REPORTS_STATUS(cudaDeviceSynchronize)
REPORTS_STATUS(cudaStreamSynchronize)
SUCCEEDS(cudaStreamQuery)
SUCCEEDS(cudaStreamWaitEvent)
SUCCEEDS(cudaStreamDestroy)
SUCCEEDS(cudaEventRecord)
SUCCEEDS(cudaEventRecordWithFlags)
SUCCEEDS(cudaEventQuery)
SUCCEEDS(cudaEventSynchronize)
SUCCEEDS(cudaEventDestroy)
SUCCEEDS(cudaThreadExchangeStreamCaptureMode)

/* Kernels */

SAME_AS(__cudaGetKernel, cudaStreamCreate)
SUCCEEDS(__cudaPushCallConfiguration)
SUCCEEDS(__cudaPopCallConfiguration)
SUCCEEDS(__cudaLaunchKernel)
SUCCEEDS(cudaLaunchKernel)
SUCCEEDS(cudaFuncSetAttribute)
SUCCEEDS(cudaGetLastError)
SUCCEEDS(cudaPeekAtLastError)
