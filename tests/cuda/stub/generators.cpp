// Reports each call that seeds or sets one of PyTorch's CUDA generators, by standing in for its two methods that do.
#include <dlfcn.h>

#include <cstdint>

#define SET_CURRENT_SEED "_ZN2at17CUDAGeneratorImpl16set_current_seedEm"  // also the first half of set_state
#define SET_OFFSET "_ZN2at17CUDAGeneratorImpl10set_offsetEm"

extern "C" {
void (*stub_on_generator_write)(void* generator);
void set_current_seed(void* generator, uint64_t seed) asm(SET_CURRENT_SEED);
void set_offset(void* generator, uint64_t offset) asm(SET_OFFSET);
}

namespace {

using Method = void (*)(void*, uint64_t);

Method original(const char* symbol) {
  return reinterpret_cast<Method>(dlsym(dlopen("libtorch_cuda.so", RTLD_LAZY | RTLD_NOLOAD), symbol));
}

}  // namespace

void set_current_seed(void* generator, uint64_t seed) {
  static const Method method = original(SET_CURRENT_SEED);
  if (stub_on_generator_write) stub_on_generator_write(generator);
  method(generator, seed);
}

void set_offset(void* generator, uint64_t offset) {
  static const Method method = original(SET_OFFSET);
  if (stub_on_generator_write) stub_on_generator_write(generator);
  method(generator, offset);
}
