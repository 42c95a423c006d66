// What other processes mean for a GPU: whether one has died, and the memory that its forked children still hold.
#include <fcntl.h>
#include <signal.h>
#include <sys/file.h>

#include <cstring>
#include <filesystem>
#include <fstream>
#include <iterator>
#include <mutex>
#include <sstream>

#include "stub.h"

namespace fs = std::filesystem;

namespace stub {
namespace {

auto& mutex = immortal<std::mutex>();
// Stands for the device file of this process's first GPU, and holds the bytes in use. Its folder is that GPU's.
auto& context_file = immortal<fs::path>();

// The lock is released at the last close of the file, which is when the driver frees a context.
bool is_open_anywhere(const fs::path& path) {
  int file = open(path.c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) return false;
  bool is_locked = flock(file, LOCK_SH | LOCK_NB);
  close(file);
  return is_locked;
}

}  // namespace

// A large process takes a while to become a zombie, so this looks at its pending signals and at PF_EXITING.
bool is_dead(pid_t pid) {
  constexpr unsigned kExiting = 0x4;
  char text[1024] = {};
  int file = open(("/proc/" + std::to_string(pid) + "/stat").c_str(), O_RDONLY | O_CLOEXEC);
  if (file < 0) return true;
  bool is_read = read(file, text, sizeof text - 1) > 0;
  close(file);
  if (!is_read) return true;
  std::istringstream after_name(strrchr(text, ')') + 1);
  std::vector<std::string> fields(std::istream_iterator<std::string>(after_name), {});
  auto field = [&](int number) { return std::stoull(fields[number - 3]); };  // numbered as in proc(5)
  return field(9) & kExiting || field(31) >> (SIGKILL - 1) & 1;
}

void open_context_file(const fs::path& gpu_folder) {
  std::lock_guard lock(mutex);
  if (!context_file.empty()) return;
  std::error_code ignored;  // a test may have removed the stub's folder
  fs::create_directory(gpu_folder, ignored);
  context_file = gpu_folder / std::to_string(getpid());
  std::ofstream(context_file) << 0;
  flock(open(context_file.c_str(), O_RDONLY | O_CLOEXEC), LOCK_EX);
}

void record_device_bytes() {
  std::lock_guard lock(mutex);
  if (!context_file.empty()) std::ofstream(context_file) << stub_device_bytes + stub_nccl_bytes;
}

int64_t bytes_of_dead_processes() {
  std::lock_guard lock(mutex);
  int64_t total = 0;
  std::error_code ignored;
  for (auto& entry : fs::directory_iterator(context_file.parent_path(), ignored)) {
    if (entry.path() == context_file || !is_dead(std::stoi(entry.path().filename()))) continue;
    int64_t bytes = 0;
    if (is_open_anywhere(entry)) std::ifstream(entry.path()) >> bytes;
    else unlink(entry.path().c_str());
    total += bytes;
  }
  return total;
}

}  // namespace stub
