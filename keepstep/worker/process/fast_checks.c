// The inner loops of the checks that run at every step. Each has a version in Python, which defines its result.
//
// Only CPython's public interface is used. No function runs Python code or releases the GIL between its reads, so no
// other thread can free an object during a check.
//
// After a forward and a backward pass, hardly anything that these loops read is in a cache. So they fetch the
// memory of later items while they handle the current one. Fetching an invalid address is harmless.
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>
#include <string.h>

enum { LOOKAHEAD = 8, CACHE_LINE_BYTES = 64, MAX_FETCHED_BYTES = 256 };

// ---- arguments ----------------------------------------------------------------------------------

// A bytes object, read as addresses or sizes.
typedef struct {
  const uintptr_t *at;
  Py_ssize_t count;
} Words;

// A converter for PyArg_ParseTuple. The result is valid while the bytes object lives.
static int to_words(PyObject *bytes, void *result) {
  if (!PyBytes_Check(bytes) || PyBytes_GET_SIZE(bytes) % sizeof(uintptr_t)) {
    PyErr_SetString(PyExc_TypeError, "expected bytes that hold whole words");
    return 0;
  }
  Words *words = result;
  words->at = (const uintptr_t *)PyBytes_AS_STRING(bytes);
  words->count = PyBytes_GET_SIZE(bytes) / sizeof(uintptr_t);
  return 1;
}

// Appends a new reference to a list, and gives it up. Returns -1 after an error, also one that made `item` NULL.
static int append_new(PyObject *list, PyObject *item) {
  int status = item ? PyList_Append(list, item) : -1;
  Py_XDECREF(item);
  return status;
}

// ---- what objects refer to: snapshot/watch.py ---------------------------------------------------

// Calls `visit` for each object's type and referents, and for a dict's keys and values. NULL ends each object.
// It stops when `visit` returns 1, so an object need only be alive if the earlier ones were as expected.
static inline int traverse(Words objects, visitproc visit, void *state) {
  for (Py_ssize_t i = 0; i < objects.count; i++) {
    if (i + LOOKAHEAD < objects.count) {
      const char *later = (const char *)objects.at[i + LOOKAHEAD];
      __builtin_prefetch(later);
      __builtin_prefetch(later + CACHE_LINE_BYTES);
    }
    PyObject *object = (PyObject *)objects.at[i];
    PyTypeObject *type = Py_TYPE(object);
    if (visit((PyObject *)type, state)) return 1;
    if (type != &PyDict_Type && type->tp_traverse && PyObject_IS_GC(object)) {
      if (type->tp_traverse(object, visit, state)) return 1;
    }
    // A dict's own traversal skips keys that are strings.
    if (PyDict_Check(object) && PyDict_GET_SIZE(object)) {
      PyObject *key;
      PyObject *value;
      for (Py_ssize_t position = 0; PyDict_Next(object, &position, &key, &value);) {
        if (visit(key, state) || visit(value, state)) return 1;
      }
    }
    if (visit(NULL, state)) return 1;
  }
  return 0;
}

typedef struct {
  uintptr_t *next;
  const uintptr_t *end;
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
  if (!to_words(addresses, &objects)) return NULL;
  Py_ssize_t count = 0;
  traverse(objects, count_word, &count);
  // Creating bytes starts no garbage collection, so the objects stay as they were counted.
  PyObject *result = PyBytes_FromStringAndSize(NULL, count * sizeof(uintptr_t));
  if (!result) return NULL;
  uintptr_t *first = (uintptr_t *)PyBytes_AS_STRING(result);
  Cursor cursor = {.next = first, .end = first + count};
  traverse(objects, write_word, &cursor);
  return result;
}

// has_signature(addresses, signature, links, held) -> bool. The objects must be alive.
// If they are unchanged, the objects at `links`, to which they must refer, are appended to the list `held`.
static PyObject *has_signature(PyObject *module, PyObject *args) {
  Words objects;
  Words expected;
  Words links;
  PyObject *held;
  if (!PyArg_ParseTuple(args, "O&O&O&O!", to_words, &objects, to_words, &expected, to_words, &links, &PyList_Type, &held)) {
    return NULL;
  }
  Cursor cursor = {.next = (uintptr_t *)expected.at, .end = expected.at + expected.count};
  if (traverse(objects, compare_word, &cursor) || cursor.next != cursor.end) Py_RETURN_FALSE;
  // Growing a list starts no garbage collection either.
  for (Py_ssize_t i = 0; i < links.count; i++) {
    if (i + LOOKAHEAD < links.count) __builtin_prefetch((const void *)links.at[i + LOOKAHEAD], 1);
    if (PyList_Append(held, (PyObject *)links.at[i])) return NULL;
  }
  Py_RETURN_TRUE;
}

// ---- the children of a node: snapshot/images/nodes.py and snapshot/sharing.py -------------------

typedef struct {
  Py_ssize_t text;
  Py_ssize_t items;
  int depth;
} InlineLimits;

static int is_inline(PyObject *value, InlineLimits limits, int depth) {
  if (value == Py_None || value == Py_Ellipsis || PyBool_Check(value)) return 1;
  if (PyLong_CheckExact(value) || PyFloat_CheckExact(value) || PyComplex_CheckExact(value)) return 1;
  if (PyUnicode_CheckExact(value)) return PyUnicode_GetLength(value) <= limits.text;
  if (PyBytes_CheckExact(value)) return PyBytes_GET_SIZE(value) <= limits.text;
  if (!PyTuple_CheckExact(value) || depth == limits.depth || PyTuple_GET_SIZE(value) > limits.items) return 0;
  for (Py_ssize_t i = 0; i < PyTuple_GET_SIZE(value); i++) {
    if (!is_inline(PyTuple_GET_ITEM(value, i), limits, depth + 1)) return 0;
  }
  return 1;
}

// split_children(children, max_text, max_items, max_depth) -> (stored, links)
static PyObject *split_children(PyObject *module, PyObject *args) {
  PyObject *iterable;
  InlineLimits limits;
  if (!PyArg_ParseTuple(args, "Onni", &iterable, &limits.text, &limits.items, &limits.depth)) return NULL;
  PyObject *children = PySequence_Tuple(iterable);
  if (!children) return NULL;
  PyObject *stored = PyList_New(0);
  PyObject *links = PyList_New(0);
  int has_failed = !stored || !links;
  for (Py_ssize_t i = 0; !has_failed && i < PyTuple_GET_SIZE(children); i++) {
    PyObject *child = PyTuple_GET_ITEM(children, i);
    if (is_inline(child, limits, 0)) {
      has_failed = PyList_Append(stored, child);
      continue;
    }
    PyObject *key = PyLong_FromVoidPtr(child);
    has_failed = !key || PyList_Append(links, key) || append_new(stored, Py_BuildValue("[O]", key));
    Py_XDECREF(key);
  }
  PyObject *result = has_failed ? NULL : PyTuple_Pack(2, stored, links);
  Py_DECREF(children);
  Py_XDECREF(stored);
  Py_XDECREF(links);
  return result;
}

static int is_shareable(PyObject *value) {
  return PyUnicode_CheckExact(value) || PyBytes_CheckExact(value) || PyTuple_CheckExact(value);
}

// The recursion is shallow, because the value is inline.
static PyObject *identity_of(PyObject *value, PyObject *interned_tag) {
  if (PyUnicode_CheckExact(value) && PyUnicode_CHECK_INTERNED(value)) return Py_NewRef(interned_tag);
  if (!PyTuple_CheckExact(value)) return PyLong_FromVoidPtr(value);
  PyObject *result = PyTuple_New(1 + PyTuple_GET_SIZE(value));
  for (Py_ssize_t i = 0; result && i < PyTuple_GET_SIZE(result); i++) {
    PyObject *part;
    if (i == 0) {
      part = PyLong_FromVoidPtr(value);
    } else if (is_shareable(PyTuple_GET_ITEM(value, i - 1))) {
      part = identity_of(PyTuple_GET_ITEM(value, i - 1), interned_tag);
    } else {
      part = PyLong_FromLong(0);
    }
    if (part) {
      PyTuple_SET_ITEM(result, i, part);
    } else {
      Py_CLEAR(result);
    }
  }
  return result;
}

// identities(stored, interned_tag) -> dict. `stored` is a result of split_children that no other thread uses.
static PyObject *identities(PyObject *module, PyObject *args) {
  PyObject *stored;
  PyObject *interned_tag;
  if (!PyArg_ParseTuple(args, "O!O", &PyList_Type, &stored, &interned_tag)) return NULL;
  PyObject *result = PyDict_New();
  for (Py_ssize_t i = 0; result && i < PyList_GET_SIZE(stored); i++) {
    PyObject *child = PyList_GET_ITEM(stored, i);
    if (!is_shareable(child)) continue;
    PyObject *index = PyLong_FromSsize_t(i);
    PyObject *identity = index ? identity_of(child, interned_tag) : NULL;
    if (!identity || PyDict_SetItem(result, index, identity)) Py_CLEAR(result);
    Py_XDECREF(index);
    Py_XDECREF(identity);
  }
  return result;
}

// ---- the fields of tensors: worker/tensors/guard.py and version_counters.py ----------------------

// has_items(items, addresses) -> bool. `items` is a list.
static PyObject *has_items(PyObject *module, PyObject *args) {
  PyObject *items;
  Words expected;
  if (!PyArg_ParseTuple(args, "O!O&", &PyList_Type, &items, to_words, &expected)) return NULL;
  if (PyList_GET_SIZE(items) != expected.count) Py_RETURN_FALSE;
  size_t size_bytes = expected.count * sizeof(uintptr_t);
  return PyBool_FromLong(!size_bytes || !memcmp(PySequence_Fast_ITEMS(items), expected.at, size_bytes));
}

// has_memory(spans, contents) -> bool. `spans` has addresses and sizes in turn.
// It stops at the first span that differs, so a span may be memory that an earlier one points to.
static PyObject *has_memory(PyObject *module, PyObject *args) {
  Words spans;
  const char *expected;
  Py_ssize_t contents_bytes;
  if (!PyArg_ParseTuple(args, "O&y#", to_words, &spans, &expected, &contents_bytes)) return NULL;
  size_t left_bytes = contents_bytes;
  for (Py_ssize_t i = 0; i + 1 < spans.count; i += 2) {
    Py_ssize_t later = i + 2 * LOOKAHEAD;
    for (size_t at = 0; later + 1 < spans.count && at < spans.at[later + 1] && at < MAX_FETCHED_BYTES; at += CACHE_LINE_BYTES) {
      __builtin_prefetch((const char *)spans.at[later] + at);
    }
    size_t size_bytes = spans.at[i + 1];
    if (size_bytes > left_bytes || memcmp((const void *)spans.at[i], expected, size_bytes)) Py_RETURN_FALSE;
    expected += size_bytes;
    left_bytes -= size_bytes;
  }
  return PyBool_FromLong(!left_bytes);
}

static inline const char *pointer_at(const void *object, Py_ssize_t offset) {
  return *(const char *const *)((const char *)object + offset);
}

// read_versions(tensors, tensor_class, impl_offset, counter_offset, version_offset) -> list, with -1 for no counter.
// `tensors` is a list that no other thread uses.
static PyObject *read_versions(PyObject *module, PyObject *args) {
  PyObject *tensors;
  PyTypeObject *tensor_class;
  Py_ssize_t impl_offset;
  Py_ssize_t counter_offset;
  Py_ssize_t version_offset;
  if (!PyArg_ParseTuple(args, "O!O!nnn", &PyList_Type, &tensors, &PyType_Type, &tensor_class, &impl_offset, &counter_offset,
                        &version_offset)) {
    return NULL;
  }
  Py_ssize_t count = PyList_GET_SIZE(tensors);
  PyObject *result = PyList_New(count);
  const char **places = PyMem_New(const char *, count + 1);
  if (result && !places) {
    Py_CLEAR(result);
    PyErr_NoMemory();
  }
  // Each pass follows one pointer of every tensor, so that their cache misses overlap.
  for (Py_ssize_t i = 0; result && i < count; i++) {
    if (i + LOOKAHEAD < count) __builtin_prefetch(PyList_GET_ITEM(tensors, i + LOOKAHEAD));
    PyObject *tensor = PyList_GET_ITEM(tensors, i);
    if (PyObject_TypeCheck(tensor, tensor_class) && (places[i] = pointer_at(tensor, impl_offset))) continue;
    PyErr_Format(PyExc_TypeError, "expected a tensor, not %s", Py_TYPE(tensor)->tp_name);
    Py_CLEAR(result);
  }
  for (Py_ssize_t i = 0; result && i < count; i++) places[i] = pointer_at(places[i], counter_offset);
  for (Py_ssize_t i = 0; result && i < count; i++) {
    if (i + LOOKAHEAD < count) __builtin_prefetch(places[i + LOOKAHEAD]);
    PyObject *version = PyLong_FromLongLong(places[i] ? (long long)*(const uint32_t *)(places[i] + version_offset) : -1);
    if (version) {
      PyList_SET_ITEM(result, i, version);
    } else {
      Py_CLEAR(result);
    }
  }
  PyMem_Free(places);
  return result;
}

// ---- host memory: tensors/storages/readings.py and snapshot/large_data/writes.py -----------------

static inline size_t sample_stride(size_t size_bytes, size_t sample_bytes, size_t whole_bytes) {
  return size_bytes > whole_bytes ? (size_bytes / sample_bytes) | 1 : 1;
}

// sample(addresses, sizes, sample_bytes, whole_bytes) -> bytes
static PyObject *sample(PyObject *module, PyObject *args) {
  Words addresses;
  Words sizes;
  Py_ssize_t sample_bytes;
  Py_ssize_t whole_bytes;
  if (!PyArg_ParseTuple(args, "O&O&nn", to_words, &addresses, to_words, &sizes, &sample_bytes, &whole_bytes)) return NULL;
  if (addresses.count != sizes.count || sample_bytes < 1 || whole_bytes < 0) {
    return PyErr_Format(PyExc_ValueError, "expected one size for each address, and a sample of at least one byte");
  }
  Py_ssize_t total_bytes = 0;
  for (Py_ssize_t i = 0; i < sizes.count; i++) {
    size_t stride = sample_stride(sizes.at[i], sample_bytes, whole_bytes);
    total_bytes += (sizes.at[i] + stride - 1) / stride;
  }
  PyObject *result = PyBytes_FromStringAndSize(NULL, total_bytes);
  if (!result) return NULL;
  char *next = PyBytes_AS_STRING(result);
  for (Py_ssize_t i = 0; i < sizes.count; i++) {
    const char *block = (const char *)addresses.at[i];
    size_t size_bytes = sizes.at[i];
    size_t stride = sample_stride(size_bytes, sample_bytes, whole_bytes);
    for (size_t at = 0; at < size_bytes; at += stride) *next++ = block[at];
  }
  return result;
}

// changed_words(addresses, values) -> list. Updates the bytearray `values`, and returns the indices that differed.
static PyObject *changed_words(PyObject *module, PyObject *args) {
  Words addresses;
  PyObject *values;
  if (!PyArg_ParseTuple(args, "O&Y", to_words, &addresses, &values)) return NULL;
  if (PyByteArray_GET_SIZE(values) != addresses.count * (Py_ssize_t)sizeof(uint64_t)) {
    return PyErr_Format(PyExc_ValueError, "expected one value for each address");
  }
  PyObject *changed = PyList_New(0);
  uint64_t *known = (uint64_t *)PyByteArray_AS_STRING(values);
  for (Py_ssize_t i = 0; changed && i < addresses.count; i++) {
    if (i + 4 * LOOKAHEAD < addresses.count) __builtin_prefetch((const void *)addresses.at[i + 4 * LOOKAHEAD]);
    uint64_t value = *(const uint64_t *)addresses.at[i];
    if (value == known[i]) continue;
    known[i] = value;
    if (append_new(changed, PyLong_FromSsize_t(i))) Py_CLEAR(changed);
  }
  return changed;
}

// ---- gradients: tensors/serving/gradients.py ----------------------------------------------------

// weak_references(objects) -> list. `objects` is a list that no other thread uses.
// A reference without a callback refers to nothing, so it is in no cycle. The garbage collector need not track it,
// and it then does not count among the survivors that bring on a full collection.
static PyObject *weak_references(PyObject *module, PyObject *args) {
  PyObject *objects;
  if (!PyArg_ParseTuple(args, "O!", &PyList_Type, &objects)) return NULL;
  PyObject *result = PyList_New(0);
  for (Py_ssize_t i = 0; result && i < PyList_GET_SIZE(objects); i++) {
    PyObject *reference = PyWeakref_NewRef(PyList_GET_ITEM(objects, i), NULL);
    if (reference) PyObject_GC_UnTrack(reference);
    if (append_new(result, reference)) Py_CLEAR(result);
  }
  return result;
}

static PyMethodDef functions[] = {
    {"signature", signature, METH_O},
    {"has_signature", has_signature, METH_VARARGS},
    {"split_children", split_children, METH_VARARGS},
    {"identities", identities, METH_VARARGS},
    {"has_items", has_items, METH_VARARGS},
    {"has_memory", has_memory, METH_VARARGS},
    {"read_versions", read_versions, METH_VARARGS},
    {"sample", sample, METH_VARARGS},
    {"changed_words", changed_words, METH_VARARGS},
    {"weak_references", weak_references, METH_VARARGS},
    {NULL},
};

static PyModuleDef definition = {PyModuleDef_HEAD_INIT, "keepstep.worker.process.fast_checks", NULL, 0, functions};

PyMODINIT_FUNC PyInit_fast_checks(void) { return PyModuleDef_Init(&definition); }
