/* Compiled versions of the hot spots in receiving and publishing a message: its frames, properties and headers.
 *
 * The Python code in connection.py and codec.py is the reference implementation and explains the design. Tests compare
 * the two.
 *
 * Invariants:
 * - Every read of `data` is bounds-checked. A slice that extends past the end is truncated, as in Python.
 * - Rare cases are left to Python. `take_delivery` returns None for anything but a complete delivery to one of our
 *   consumers. `decode_properties` calls `rare(data, at)` for field types that Celery's messages do not use.
 *   `encode_header` returns None for a message that has such a field or cannot be sent.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdint.h>

#if SIZEOF_SIZE_T < 8
#error "32-bit wire sizes would overflow signed offsets on this platform; the Python implementation is used instead"
#endif

/* As in codec.py: the cache sizes for header names and strings, and the maximum length of a cached string. */
#define MAX_NAMES 1000
#define MAX_TEXTS 1000
#define MAX_TEXT_BYTES 64
#define MAX_READ_LEVELS 400 /* nesting depth when reading; Python's own limit depends on its version */
#define MAX_LEVELS 32 /* nesting depth of the headers that are written here */

#define BASIC_CLASS 60
#define HEADERS 0x2000
#define DELIVERY_MODE 0x1000
#define PRIORITY 0x0800
#define TIMESTAMP 0x0040

typedef struct {
    PyObject *data, *names, *texts, *last, *rare;
    const unsigned char *bytes;
    Py_ssize_t length;
    int level;
} Reader;

static PyObject *read_table(Reader *reader, Py_ssize_t *at);
static PyObject *read_array(Reader *reader, Py_ssize_t *at);

/* Read a big-endian number of `size` bytes. Set ValueError and return 0 if the data is truncated. */
static uint64_t read_number(Reader *reader, Py_ssize_t at, int size)
{
    uint64_t number = 0;
    if (at > reader->length - size) {
        PyErr_SetString(PyExc_ValueError, "the properties end in the middle of a number");
        return 0;
    }
    for (int i = 0; i < size; i++)
        number = number << 8 | reader->bytes[at + i];
    return number;
}

static PyObject *slice(Reader *reader, Py_ssize_t start, Py_ssize_t stop)
{
    start = Py_MIN(start, reader->length);
    stop = Py_MIN(stop, reader->length);
    return PyBytes_FromStringAndSize((const char *)reader->bytes + start, stop - start);
}

/* Return `raw` as a str, shared with earlier messages. Steals the reference to `raw`. */
static PyObject *shared_text(Reader *reader, PyObject *raw)
{
    PyObject *text;
    if (raw == NULL)
        return NULL;
    text = PyDict_GetItemWithError(reader->texts, raw);
    if (text != NULL) {
        Py_INCREF(text);
    } else if (!PyErr_Occurred()) {
        text = PyUnicode_DecodeUTF8(PyBytes_AS_STRING(raw), PyBytes_GET_SIZE(raw), NULL);
        if (text != NULL && PyBytes_GET_SIZE(raw) <= MAX_TEXT_BYTES) {
            if (PyDict_GET_SIZE(reader->texts) >= MAX_TEXTS)
                PyDict_Clear(reader->texts);
            if (PyDict_SetItem(reader->texts, raw, text) < 0)
                Py_CLEAR(text);
        }
    }
    Py_DECREF(raw);
    return text;
}

/* Read a long string. Return bytes if it is not valid UTF-8. */
static PyObject *read_long_string(Reader *reader, Py_ssize_t *at)
{
    Py_ssize_t start = *at + 4, size = (Py_ssize_t)read_number(reader, *at, 4);
    PyObject *raw, *text;
    if (PyErr_Occurred())
        return NULL;
    *at = start + size;
    raw = slice(reader, start, *at);
    Py_XINCREF(raw);
    text = shared_text(reader, raw);
    if (text == NULL && raw != NULL && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
        PyErr_Clear();
        return raw;
    }
    Py_XDECREF(raw);
    return text;
}

static PyObject *read_short_string(Reader *reader, Py_ssize_t *at)
{
    Py_ssize_t start = *at + 1, size = (Py_ssize_t)read_number(reader, *at, 1);
    if (PyErr_Occurred())
        return NULL;
    *at = start + size;
    return shared_text(reader, slice(reader, start, *at));
}

static PyObject *read_rare(Reader *reader, Py_ssize_t *at)
{
    PyObject *value, *found = PyObject_CallFunction(reader->rare, "On", reader->data, *at);
    if (found == NULL)
        return NULL;
    value = PyArg_ParseTuple(found, "On", &value, at) ? Py_NewRef(value) : NULL;
    Py_DECREF(found);
    return value;
}

static PyObject *read_value(Reader *reader, Py_ssize_t *at)
{
    uint64_t kind = read_number(reader, *at, 1), number;
    if (PyErr_Occurred())
        return NULL;
    *at += 1;
    switch (kind) {
    case 'S':
        return read_long_string(reader, at);
    case 'V':
        Py_RETURN_NONE;
    case 'I':
        number = read_number(reader, *at, 4);
        *at += 4;
        return PyErr_Occurred() ? NULL : PyLong_FromLong((int32_t)(uint32_t)number);
    case 'l':
        number = read_number(reader, *at, 8);
        *at += 8;
        return PyErr_Occurred() ? NULL : PyLong_FromLongLong((int64_t)number);
    case 't':
        number = read_number(reader, *at, 1);
        *at += 1;
        return PyErr_Occurred() ? NULL : PyBool_FromLong(number != 0);
    case 'F':
        return read_table(reader, at);
    case 'A':
        return read_array(reader, at);
    }
    *at -= 1;
    return read_rare(reader, at);
}

static int enter_level(Reader *reader)
{
    if (reader->level >= MAX_READ_LEVELS) {
        PyErr_SetString(PyExc_RecursionError, "a header is nested too deeply");
        return -1;
    }
    if (Py_EnterRecursiveCall(" in a header"))
        return -1;
    reader->level++;
    return 0;
}

static void leave_level(Reader *reader)
{
    reader->level--;
    Py_LeaveRecursiveCall();
}

static PyObject *read_array(Reader *reader, Py_ssize_t *at)
{
    Py_ssize_t end = *at + 4 + (Py_ssize_t)read_number(reader, *at, 4);
    PyObject *array, *value;
    if (PyErr_Occurred() || enter_level(reader) < 0)
        return NULL;
    array = PyList_New(0);
    *at += 4;
    while (array != NULL && *at < end) {
        value = read_value(reader, at);
        if (value == NULL || PyList_Append(array, value) < 0)
            Py_CLEAR(array);
        Py_XDECREF(value);
    }
    leave_level(reader);
    return array;
}

static PyObject *read_name(Reader *reader, Py_ssize_t *at)
{
    Py_ssize_t start = *at + 1, size = (Py_ssize_t)read_number(reader, *at, 1);
    PyObject *raw, *name;
    if (PyErr_Occurred())
        return NULL;
    *at = start + size;
    raw = slice(reader, start, *at);
    if (raw == NULL)
        return NULL;
    name = PyDict_GetItemWithError(reader->names, raw);
    if (name != NULL) {
        Py_INCREF(name);
    } else if (!PyErr_Occurred()) {
        name = PyUnicode_DecodeUTF8(PyBytes_AS_STRING(raw), PyBytes_GET_SIZE(raw), "surrogatepass");
        if (name != NULL && PyDict_GET_SIZE(reader->names) < MAX_NAMES && PyDict_SetItem(reader->names, raw, name) < 0)
            Py_CLEAR(name);
    }
    Py_DECREF(raw);
    return name;
}

static PyObject *read_table(Reader *reader, Py_ssize_t *at)
{
    Py_ssize_t end = *at + 4 + (Py_ssize_t)read_number(reader, *at, 4);
    PyObject *table, *name, *value;
    if (PyErr_Occurred() || enter_level(reader) < 0)
        return NULL;
    table = PyDict_New();
    *at += 4;
    while (table != NULL && *at < end) {
        name = read_name(reader, at);
        value = name == NULL ? NULL : read_value(reader, at);
        if (value == NULL || PyDict_SetItem(table, name, value) < 0)
            Py_CLEAR(table);
        Py_XDECREF(name);
        Py_XDECREF(value);
    }
    leave_level(reader);
    return table;
}

/* Return whether `text` is at `at`, preceded by its length in `prefix` bytes. */
static int has_text(Reader *reader, Py_ssize_t at, int prefix, PyObject *text)
{
    Py_ssize_t size = 0;
    if (!PyUnicode_CheckExact(text) || !PyUnicode_IS_ASCII(text) ||
        at + prefix + PyUnicode_GET_LENGTH(text) > reader->length)
        return 0;
    for (int i = 0; i < prefix; i++)
        size = size << 8 | reader->bytes[at + i];
    return size == PyUnicode_GET_LENGTH(text) &&
           memcmp(reader->bytes + at + prefix, PyUnicode_1BYTE_DATA(text), size) == 0;
}

/* Return whether the value at `at` equals `value` and can be shared between messages. If so, advance `at` past it. */
static int has_value(Reader *reader, Py_ssize_t *at, PyObject *value)
{
    if (*at >= reader->length)
        return 0;
    if (value == Py_None && reader->bytes[*at] == 'V') {
        *at += 1;
        return 1;
    }
    if (reader->bytes[*at] == 'S' && has_text(reader, *at + 1, 4, value)) {
        *at += 5 + PyUnicode_GET_LENGTH(value);
        return 1;
    }
    return 0;
}

/* Read the table at `at` as a copy of `model` with new values. Return NULL if its names differ, or on error. */
static PyObject *read_similar_table(Reader *reader, Py_ssize_t *at, PyObject *model)
{
    Py_ssize_t place = 0, next = *at + 4, end = next + (Py_ssize_t)read_number(reader, *at, 4);
    PyObject *table, *name, *value;
    if (PyErr_Occurred())
        return NULL;
    table = PyDict_Copy(model);
    while (table != NULL && next < end) {
        if (!PyDict_Next(model, &place, &name, &value) || !has_text(reader, next, 1, name)) {
            Py_CLEAR(table);
            return NULL;
        }
        next += 1 + PyUnicode_GET_LENGTH(name);
        if (has_value(reader, &next, value))
            continue;
        Py_INCREF(name);
        value = read_value(reader, &next);
        if (value == NULL || PyDict_SetItem(table, name, value) < 0)
            Py_CLEAR(table);
        Py_XDECREF(value);
        Py_DECREF(name);
    }
    if (table != NULL && PyDict_Next(model, &place, &name, &value))
        Py_CLEAR(table);
    if (table != NULL)
        *at = next;
    return table;
}

/* Most messages have the same headers as the previous one, in the same order, and half of the same values. */
static PyObject *read_headers(Reader *reader, Py_ssize_t *at)
{
    PyObject *headers = NULL, *model = PyList_GET_ITEM(reader->last, 0);
    if (PyDict_CheckExact(model)) {
        Py_INCREF(model);
        headers = read_similar_table(reader, at, model);
        Py_DECREF(model);
    }
    if (headers == NULL && !PyErr_Occurred())
        headers = read_table(reader, at);
    if (headers != NULL && PyList_SetItem(reader->last, 0, Py_NewRef(headers)) < 0)
        Py_CLEAR(headers);
    return headers;
}

static PyObject *read_octet(Reader *reader, Py_ssize_t *at)
{
    uint64_t number = read_number(reader, *at, 1);
    *at += 1;
    return PyErr_Occurred() ? NULL : PyLong_FromLong((long)number);
}

static PyObject *read_timestamp(Reader *reader, Py_ssize_t *at)
{
    uint64_t number = read_number(reader, *at, 8);
    *at += 8;
    return PyErr_Occurred() ? NULL : PyLong_FromUnsignedLongLong(number);
}

static struct {
    unsigned int flag;
    const char *text;
    PyObject *(*read)(Reader *, Py_ssize_t *);
    PyObject *name;
} PROPERTIES[] = {
    {0x8000, "content_type", read_short_string, NULL},
    {0x4000, "content_encoding", read_short_string, NULL},
    {HEADERS, "application_headers", read_headers, NULL},
    {DELIVERY_MODE, "delivery_mode", read_octet, NULL},
    {PRIORITY, "priority", read_octet, NULL},
    {0x0400, "correlation_id", read_short_string, NULL},
    {0x0200, "reply_to", read_short_string, NULL},
    {0x0100, "expiration", read_short_string, NULL},
    {0x0080, "message_id", read_short_string, NULL},
    {TIMESTAMP, "timestamp", read_timestamp, NULL},
    {0x0020, "type", read_short_string, NULL},
    {0x0010, "user_id", read_short_string, NULL},
    {0x0008, "app_id", read_short_string, NULL},
    {0x0004, "cluster_id", read_short_string, NULL},
};
#define PROPERTY_COUNT (sizeof PROPERTIES / sizeof PROPERTIES[0])

/* decode_properties(names, texts, last, rare, stock, data): see PropertyDecoder.decode. `last` is a one-item list that
 * holds the previous message's headers, if any. `stock(data)` handles a second flags word, which no client sends.
 */
static PyObject *decode_properties(PyObject *module, PyObject *args)
{
    Reader reader;
    Py_ssize_t at = 2;
    PyObject *found, *value, *stock;
    unsigned int flags;
    if (!PyArg_ParseTuple(args, "O!O!O!OOS:decode_properties", &PyDict_Type, &reader.names, &PyDict_Type, &reader.texts,
                          &PyList_Type, &reader.last, &reader.rare, &stock, &reader.data))
        return NULL;
    if (PyList_GET_SIZE(reader.last) != 1) {
        PyErr_SetString(PyExc_ValueError, "expected a list of one item");
        return NULL;
    }
    reader.bytes = (const unsigned char *)PyBytes_AS_STRING(reader.data);
    reader.length = PyBytes_GET_SIZE(reader.data);
    reader.level = 0;
    flags = (unsigned int)read_number(&reader, 0, 2);
    if (PyErr_Occurred())
        return NULL;
    if (flags & 1)
        return PyObject_CallOneArg(stock, reader.data);
    found = PyDict_New();
    for (size_t i = 0; found != NULL && i < PROPERTY_COUNT; i++) {
        if (!(flags & PROPERTIES[i].flag))
            continue;
        value = PROPERTIES[i].read(&reader, &at);
        if (value == NULL || PyDict_SetItem(found, PROPERTIES[i].name, value) < 0)
            Py_CLEAR(found);
        Py_XDECREF(value);
    }
    return found;
}

/* One frame. Its payload starts at `start` and has `size` bytes. */
typedef struct {
    int kind;
    unsigned int channel;
    Py_ssize_t start, size, end;
} Frame;

/* Return false if there is no complete frame at `at`, or its frame-end byte is wrong. */
static int find_frame(const unsigned char *bytes, Py_ssize_t length, Py_ssize_t at, Frame *frame)
{
    if (length - at < 8)
        return 0;
    bytes += at;
    frame->kind = bytes[0];
    frame->channel = bytes[1] << 8 | bytes[2];
    frame->size = (Py_ssize_t)((uint32_t)bytes[3] << 24 | bytes[4] << 16 | bytes[5] << 8 | bytes[6]);
    frame->start = at + 7;
    frame->end = frame->start + frame->size + 1;
    return frame->end <= length && bytes[7 + frame->size] == 0xCE;
}

/* take_delivery(data, at, sinks): return the delivery that starts at `at` as (end, sink, tag, redelivered, route,
 * properties, body). Return None if it is incomplete, has a multi-frame body, or its consumer is not in `sinks`.
 */
static PyObject *take_delivery(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    static const unsigned char BASIC_DELIVER[] = {0, 60, 0, 60};
    const unsigned char *bytes;
    Py_ssize_t length, at, tag_at, end;
    Frame method, header, body = {0};
    PyObject *key, *sink;
    uint64_t body_size = 0, tag = 0;
    if (count != 3 || !PyBytes_Check(args[0]) || !PyDict_Check(args[2])) {
        PyErr_SetString(PyExc_TypeError, "expected take_delivery(bytes, int, dict)");
        return NULL;
    }
    bytes = (const unsigned char *)PyBytes_AS_STRING(args[0]);
    length = PyBytes_GET_SIZE(args[0]);
    at = PyLong_AsSsize_t(args[1]);
    if (at < 0) {
        if (!PyErr_Occurred())
            PyErr_SetString(PyExc_ValueError, "expected an offset within data");
        return NULL;
    }
    if (!find_frame(bytes, length, at, &method) || method.kind != 1 || method.size < 5 ||
        memcmp(bytes + method.start, BASIC_DELIVER, 4) != 0)
        Py_RETURN_NONE;
    tag_at = method.start + 5 + bytes[method.start + 4];
    if (tag_at + 9 > method.end - 1)
        Py_RETURN_NONE;
    if (!find_frame(bytes, length, method.end, &header) || header.kind != 2 || header.channel != method.channel ||
        header.size < 12)
        Py_RETURN_NONE;
    for (int i = 0; i < 8; i++) {
        body_size = body_size << 8 | bytes[header.start + 4 + i];
        tag = tag << 8 | bytes[tag_at + i];
    }
    end = header.end;
    if (body_size > 0) {
        if (!find_frame(bytes, length, header.end, &body) || body.kind != 3 || body.channel != method.channel ||
            (uint64_t)body.size != body_size)
            Py_RETURN_NONE;
        end = body.end;
    }
    key = Py_BuildValue("Iy#", method.channel, bytes + method.start + 5, tag_at - method.start - 5);
    if (key == NULL)
        return NULL;
    sink = PyDict_GetItemWithError(args[2], key);
    Py_DECREF(key);
    if (sink == NULL) {
        if (PyErr_Occurred())
            return NULL;
        Py_RETURN_NONE;
    }
    return Py_BuildValue("nOKOy#y#y#", end, sink, tag, bytes[tag_at + 8] == 1 ? Py_True : Py_False,
                         bytes + tag_at + 9, method.end - 1 - tag_at - 9, bytes + header.start + 12, header.size - 12,
                         bytes + body.start, body.size);
}

/* An output buffer. */
typedef struct {
    unsigned char *bytes;
    Py_ssize_t length, room;
} Writer;

/* The result of writing a value: written, left to Python, or failed with an exception set. */
typedef enum { WRITTEN, RARE, FAILED } Written;

/* Reserve `size` bytes and return their address, or NULL with an exception set if out of memory. */
static unsigned char *take_room(Writer *writer, Py_ssize_t size)
{
    if (writer->room - writer->length < size) {
        Py_ssize_t room = 2 * (writer->length + size);
        unsigned char *bytes = PyMem_Realloc(writer->bytes, room);
        if (bytes == NULL) {
            PyErr_NoMemory();
            return NULL;
        }
        writer->bytes = bytes;
        writer->room = room;
    }
    writer->length += size;
    return writer->bytes + writer->length - size;
}

static void put_number(unsigned char *at, uint32_t number)
{
    for (int i = 3; i >= 0; i--, number >>= 8)
        at[i] = number & 0xff;
}

/* Write `text` as UTF-8, preceded by its length in `prefix` bytes: 1 for names and properties, 4 for table values. */
static Written write_text(Writer *writer, PyObject *text, int prefix)
{
    PyObject *encoded = NULL;
    const char *bytes;
    Py_ssize_t size;
    unsigned char *at;
    if (PyUnicode_IS_ASCII(text)) {
        bytes = (const char *)PyUnicode_1BYTE_DATA(text);
        size = PyUnicode_GET_LENGTH(text);
    } else {
        encoded = PyUnicode_AsEncodedString(text, "utf-8", "surrogatepass");
        if (encoded == NULL)
            return FAILED;
        bytes = PyBytes_AS_STRING(encoded);
        size = PyBytes_GET_SIZE(encoded);
    }
    if (size > (prefix == 1 ? 255 : INT32_MAX)) {
        Py_XDECREF(encoded);
        return RARE;
    }
    at = take_room(writer, prefix + size);
    if (at != NULL) {
        if (prefix == 1)
            at[0] = (unsigned char)size;
        else
            put_number(at, (uint32_t)size);
        memcpy(at + prefix, bytes, size);
    }
    Py_XDECREF(encoded);
    return at == NULL ? FAILED : WRITTEN;
}

static Written write_value(Writer *writer, PyObject *value, int levels);

/* Write the items of a list or tuple. Here and below, `levels` is the remaining nesting depth. Deeper values are left
 * to Python, which has a recursion limit.
 */
static Written write_items(Writer *writer, PyObject *array, int levels)
{
    Written written = WRITTEN;
    for (Py_ssize_t i = 0; written == WRITTEN && i < PySequence_Fast_GET_SIZE(array); i++)
        written = write_value(writer, PySequence_Fast_GET_ITEM(array, i), levels);
    return written;
}

static Written write_fields(Writer *writer, PyObject *table, int levels)
{
    PyObject *name, *value;
    Py_ssize_t place = 0;
    Written written = WRITTEN;
    while (written == WRITTEN && PyDict_Next(table, &place, &name, &value)) {
        written = PyUnicode_CheckExact(name) ? write_text(writer, name, 1) : RARE;
        if (written == WRITTEN)
            written = write_value(writer, value, levels);
    }
    return written;
}

/* Write a dict as a table, or a list or tuple as an array: the size in bytes, then the content. */
static Written write_container(Writer *writer, PyObject *container, int levels)
{
    Py_ssize_t start = writer->length;
    Written written;
    if (take_room(writer, 4) == NULL)
        return FAILED;
    written = PyDict_CheckExact(container) ? write_fields(writer, container, levels)
                                           : write_items(writer, container, levels);
    if (written == WRITTEN)
        put_number(writer->bytes + start, (uint32_t)(writer->length - start - 4));
    return written;
}

static Written write_int32(Writer *writer, PyObject *value)
{
    int overflow;
    long number = PyLong_AsLongAndOverflow(value, &overflow);
    unsigned char *at;
    if (overflow || number > INT32_MAX || number < -INT32_MAX)
        return RARE;
    at = take_room(writer, 5);
    if (at == NULL)
        return FAILED;
    at[0] = 'I';
    put_number(at + 1, (uint32_t)number);
    return WRITTEN;
}

static Written write_byte(Writer *writer, int byte)
{
    unsigned char *at = take_room(writer, 1);
    if (at == NULL)
        return FAILED;
    *at = (unsigned char)byte;
    return WRITTEN;
}

/* Write a value in a table or array: the type tag, then the value. */
static Written write_value(Writer *writer, PyObject *value, int levels)
{
    int is_table = PyDict_CheckExact(value);
    if (value == Py_None)
        return write_byte(writer, 'V');
    if (PyUnicode_CheckExact(value))
        return write_byte(writer, 'S') == FAILED ? FAILED : write_text(writer, value, 4);
    if (PyLong_CheckExact(value))
        return write_int32(writer, value);
    if (PyBool_Check(value))
        return write_byte(writer, 't') == FAILED ? FAILED : write_byte(writer, value == Py_True);
    if (levels == 0 || !(is_table || PyList_CheckExact(value) || PyTuple_CheckExact(value)))
        return RARE;
    return write_byte(writer, is_table ? 'F' : 'A') == FAILED ? FAILED : write_container(writer, value, levels - 1);
}

static Written write_whole_number(Writer *writer, PyObject *value, int size)
{
    unsigned long long number;
    unsigned char *at;
    if (!PyLong_CheckExact(value))
        return RARE;
    number = PyLong_AsUnsignedLongLong(value);
    if (PyErr_Occurred() || (size < 8 && number >> 8 * size != 0)) {
        PyErr_Clear();
        return RARE;
    }
    at = take_room(writer, size);
    for (int i = size - 1; at != NULL && i >= 0; i--, number >>= 8)
        at[i] = number & 0xff;
    return at == NULL ? FAILED : WRITTEN;
}

static Written write_property(Writer *writer, unsigned int flag, PyObject *value)
{
    switch (flag) {
    case HEADERS:
        return PyDict_CheckExact(value) ? write_container(writer, value, MAX_LEVELS) : RARE;
    case DELIVERY_MODE:
    case PRIORITY:
        return write_whole_number(writer, value, 1);
    case TIMESTAMP:
        return write_whole_number(writer, value, 8);
    default:
        return PyUnicode_CheckExact(value) ? write_text(writer, value, 1) : RARE;
    }
}

/* Write a content header. `values` are the content type, the encoding, the headers and a dict of other properties. */
static Written write_content_header(Writer *writer, PyObject *const *values, uint32_t body_bytes)
{
    unsigned int flags = 0;
    unsigned char *at = take_room(writer, 14); /* class, weight, 8-byte body size, property flags */
    if (at == NULL)
        return FAILED;
    memset(at, 0, 14);
    at[1] = BASIC_CLASS;
    put_number(at + 8, body_bytes);
    for (size_t i = 0; i < PROPERTY_COUNT; i++) {
        PyObject *value = i < 3 ? values[i] : PyDict_GetItemWithError(values[3], PROPERTIES[i].name);
        Written written;
        if (value == NULL && PyErr_Occurred())
            return FAILED;
        if (value == NULL && PROPERTIES[i].flag == DELIVERY_MODE)
            return RARE;
        if (value == NULL || value == Py_None)
            continue;
        written = write_property(writer, PROPERTIES[i].flag, value);
        if (written != WRITTEN)
            return written;
        flags |= PROPERTIES[i].flag;
    }
    writer->bytes[12] = flags >> 8 & 0xff;
    writer->bytes[13] = flags & 0xff;
    return WRITTEN;
}

/* encode_header(content_type, content_encoding, headers, properties, body_bytes): see FrameEncoder._header. Return
 * None if Python has to encode it.
 */
static PyObject *encode_header(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    Writer writer = {NULL, 0, 0};
    PyObject *encoded = NULL;
    Written written;
    unsigned long body_bytes;
    if (count != 5) {
        PyErr_SetString(PyExc_TypeError, "expected content_type, content_encoding, headers, properties, body_bytes");
        return NULL;
    }
    body_bytes = PyLong_AsUnsignedLong(args[4]);
    if (PyErr_Occurred())
        return NULL;
    if (!PyDict_CheckExact(args[3]) || body_bytes > INT32_MAX)
        Py_RETURN_NONE;
    written = write_content_header(&writer, args, (uint32_t)body_bytes);
    if (written == WRITTEN && writer.length <= INT32_MAX)
        encoded = PyBytes_FromStringAndSize((const char *)writer.bytes, writer.length);
    else if (written != FAILED)
        encoded = Py_NewRef(Py_None);
    PyMem_Free(writer.bytes);
    return encoded;
}

static PyMethodDef METHODS[] = {
    {"decode_properties", decode_properties, METH_VARARGS, NULL},
    {"encode_header", (PyCFunction)(void (*)(void))encode_header, METH_FASTCALL, NULL},
    {"take_delivery", (PyCFunction)(void (*)(void))take_delivery, METH_FASTCALL, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_wire", NULL, -1, METHODS, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__wire(void)
{
    for (size_t i = 0; i < PROPERTY_COUNT; i++) {
        PROPERTIES[i].name = PyUnicode_InternFromString(PROPERTIES[i].text);
        if (PROPERTIES[i].name == NULL)
            return NULL;
    }
    return PyModule_Create(&MODULE);
}
