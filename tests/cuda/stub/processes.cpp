// What other processes mean for a GPU: whether one has died, and the memory that its forked children still hold.
#include <fcntl.h>
#include <signal.h>

#include <cstring>
#include <iterator>
#include <sstream>

#include "stub.h"

namespace stub {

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

}  // namespace stub
