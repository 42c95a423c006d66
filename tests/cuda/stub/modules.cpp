// Loading compiled kernels by their path. The driver opens the file itself. The stub cannot run what it holds.
#include <cuda.h>

#include <cstdio>

#include "stub.h"

using namespace stub;

extern "C" {

CUresult cuModuleLoad(CUmodule* module, const char* path) {
  TRY(CUresult(use_context()));
  FILE* file = fopen(path, "rb");
  if (!file) return CUDA_ERROR_FILE_NOT_FOUND;
  bool is_empty = fgetc(file) == EOF;
  fclose(file);
  *module = nullptr;
  return is_empty ? CUDA_ERROR_INVALID_IMAGE : CUDA_SUCCESS;
}

CUresult cuLibraryLoadFromFile(CUlibrary* library, const char* path, CUjit_option*, void**, unsigned, CUlibraryOption*,
                               void**, unsigned) {
  return cuModuleLoad(reinterpret_cast<CUmodule*>(library), path);
}

}  // extern "C"
