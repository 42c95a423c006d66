// The inner loops of the checks that run at every step. Each has a version in Python, which defines its result.
//
// Only CPython's public interface is used. No function runs Python code or releases the GIL between its reads, so
// no other thread can free an object during a check.
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { LOOKAHEAD = 8 };  // items that are fetched into the cache ahead of their turn

// A bytes object, read as 64-bit words.
typedef struct {
  const uintptr_t *at;
  Py_ssize_t count;
} Words;

static int as_words(PyObject *bytes, Words *words) {
  if (!PyBytes_Check(bytes) || PyBytes_GET_SIZE(bytes) % sizeof(uintptr_t)) {
    PyErr_SetString(PyExc_TypeError, "expected the bytes of whole words");
    return 0;
  }
  words->at = (const uintptr_t *)PyBytes_AS_STRING(bytes);
  words->count = PyBytes_GET_SIZE(bytes) / sizeof(uintptr_t);
  return 1;
}

// Calls `visit` for each object's type and referents, and for a dict's keys and values. NULL ends each object.
static inline int traverse(Words objects, visitproc visit, void *state) {
  for (Py_ssize_t i = 0; i < objects.count; i++) {
    if (i + LOOKAHEAD < objects.count) {
      const char *later = (const char *)objects.at[i + LOOKAHEAD];
      __builtin_prefetch(later);
      __builtin_prefetch(later + 64);
    }
    PyObject *object = (PyObject *)objects.at[i];
    PyTypeObject *type = Py_TYPE(object);
    if (visit((PyObject *)type, state)) return 1;
    if (type != &PyDict_Type && type->tp_traverse && PyObject_IS_GC(object)) {
      if (type->tp_traverse(object, visit, state)) return 1;
    }
    if (PyDict_Check(object) && PyDict_GET_SIZE(object)) {
      PyObject *key, *value;
      for (Py_ssize_t position = 0; PyDict_Next(object, &position, &key, &value);) {
        if (visit(key, state) || visit(value, state)) return 1;
      }
    }
    if (visit(NULL, state)) return 1;
  }
  return 0;
}

typedef struct {
  uintptr_t *next, *end;
} Cursor;

static int count_word(PyObject *object, void *count) {
  ++*(Py_ssize_t *)count;
  return 0;
}

static int write_word(PyObject *object, void *state) {
  Cursor *cursor = state;
  if (cursor->next == cursor->end) return 1;
  *cursor->next++ = (uintptr_t)object;
  return 0;
}

static int compare_word(PyObject *object, void *state) {
  Cursor *cursor = state;
  return cursor->next == cursor->end || *cursor->next++ != (uintptr_t)object;
}

// signature(addresses) -> bytes. The objects must be alive.
static PyObject *signature(PyObject *module, PyObject *addresses) {
  Words objects;
  if (!as_words(addresses, &objects)) return NULL;
  Py_ssize_t count = 0;
  traverse(objects, count_word, &count);
  PyObject *result = PyBytes_FromStringAndSize(NULL, count * sizeof(uintptr_t));  // bytes start no collection
  if (!result) return NULL;
  Cursor cursor = {.next = (uintptr_t *)PyBytes_AS_STRING(result)};
  cursor.end = cursor.next + count;
  traverse(objects, write_word, &cursor);
  return result;
}

// has_signature(addresses, signature, links, held) -> bool. The objects must be alive.
// If they are unchanged, a list of the objects at `links`, to which they must refer, is appended to `held`.
static PyObject *has_signature(PyObject *module, PyObject *const *args, Py_ssize_t count) {
  Words objects, expected, links;
  if (count != 4 || !PyList_Check(args[3])) return PyErr_Format(PyExc_TypeError, "expected 3 bytes and a list");
  if (!as_words(args[0], &objects) || !as_words(args[1], &expected) || !as_words(args[2], &links)) return NULL;
  PyObject *alive = PyList_New(links.count);  // before the check, because it may start a collection
  if (!alive) return NULL;
  Cursor cursor = {(uintptr_t *)expected.at, (uintptr_t *)expected.at + expected.count};
  int is_same = !traverse(objects, compare_word, &cursor) && cursor.next == cursor.end;
  if (is_same && links.count) {
    for (Py_ssize_t i = 0; i < links.count; i++) {
      if (i + LOOKAHEAD < links.count) __builtin_prefetch((const void *)links.at[i + LOOKAHEAD], 1);
      PyList_SET_ITEM(alive, i, Py_NewRef((PyObject *)links.at[i]));
    }
    if (PyList_Append(args[3], alive)) is_same = -1;
  }
  Py_DECREF(alive);
  return is_same < 0 ? NULL : PyBool_FromLong(is_same);
}

// has_items(items, addresses) -> bool. `items` is a list.
static PyObject *has_items(PyObject *module, PyObject *const *args, Py_ssize_t count) {
  Words expected;
  if (count != 2 || !PyList_Check(args[0])) return PyErr_Format(PyExc_TypeError, "expected a list and bytes");
  if (!as_words(args[1], &expected)) return NULL;
  if (PyList_GET_SIZE(args[0]) != expected.count) Py_RETURN_FALSE;
  size_t size = expected.count * sizeof(uintptr_t);
  return PyBool_FromLong(!size || !memcmp(PySequence_Fast_ITEMS(args[0]), expected.at, size));
}

// has_memory(spans, contents) -> bool. `spans` has addresses and sizes in turn.
// It stops at the first span that differs, so a span may be memory that an earlier one points to.
static PyObject *has_memory(PyObject *module, PyObject *const *args, Py_ssize_t count) {
  Words spans;
  if (count != 2 || !PyBytes_Check(args[1])) return PyErr_Format(PyExc_TypeError, "expected 2 bytes");
  if (!as_words(args[0], &spans)) return NULL;
  const char *expected = PyBytes_AS_STRING(args[1]);
  size_t left = PyBytes_GET_SIZE(args[1]);
  for (Py_ssize_t i = 0; i + 1 < spans.count; i += 2) {
    if (i + 2 * LOOKAHEAD + 1 < spans.count) {  // a prefetch of freed memory is harmless
      const char *later = (const char *)spans.at[i + 2 * LOOKAHEAD];
      for (size_t at = 0; at < spans.at[i + 2 * LOOKAHEAD + 1] && at < 256; at += 64) __builtin_prefetch(later + at);
    }
    size_t size = spans.at[i + 1];
    if (size > left || memcmp((const void *)spans.at[i], expected, size)) Py_RETURN_FALSE;
    expected += size;
    left -= size;
  }
  return PyBool_FromLong(!left);
}

// sample(addresses, sizes, sample_bytes, whole_bytes) -> bytes. The same bytes as in `memory._sample_places`.
static PyObject *sample(PyObject *module, PyObject *args) {
  PyObject *first, *second;
  Py_ssize_t sample_bytes, whole_bytes, total = 0;
  Words addresses, sizes;
  if (!PyArg_ParseTuple(args, "OOnn", &first, &second, &sample_bytes, &whole_bytes)) return NULL;
  if (!as_words(first, &addresses) || !as_words(second, &sizes)) return NULL;
  if (addresses.count != sizes.count || sample_bytes < 1) return PyErr_Format(PyExc_ValueError, "invalid blocks");
#define STRIDE(size) ((size) > (size_t)whole_bytes ? (size) / sample_bytes | 1 : 1)
  for (Py_ssize_t i = 0; i < sizes.count; i++) total += (sizes.at[i] + STRIDE(sizes.at[i]) - 1) / STRIDE(sizes.at[i]);
  PyObject *result = PyBytes_FromStringAndSize(NULL, total);
  if (!result) return NULL;
  char *next = PyBytes_AS_STRING(result);
  for (Py_ssize_t i = 0; i < sizes.count; i++) {
    const char *block = (const char *)addresses.at[i];
    for (size_t size = sizes.at[i], stride = STRIDE(size), at = 0; at < size; at += stride) *next++ = block[at];
  }
  return result;
}

static PyMethodDef functions[] = {
    {"signature", signature, METH_O},
    {"has_signature", (PyCFunction)(void (*)(void))has_signature, METH_FASTCALL},
    {"has_items", (PyCFunction)(void (*)(void))has_items, METH_FASTCALL},
    {"has_memory", (PyCFunction)(void (*)(void))has_memory, METH_FASTCALL},
    {"sample", sample, METH_VARARGS},
    {NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "keepstep.worker.process.fast_checks", NULL, 0, functions};

PyMODINIT_FUNC PyInit_fast_checks(void) { return PyModuleDef_Init(&definition); }
