/* Walks over decoded values, compiled: a tenth of the time that it takes to write them as JSON.
 *
 * large_values.py and shelter.py say what for. No Python code runs here but a `pause`, and that of a freed object.
 */
#define PY_SSIZE_T_CLEAN
#include <Python.h>

#define VALUE_CHARS 10 /* as in large_values.py */
#define STEPS_AT_ONCE (1 << 20) /* members, which take 30 ms */
#define MAX_LEVELS 1000 /* what is deeper counts for nothing, and no encoder writes it */

/* `size` and that of `value`, or anything above `most`. */
static Py_ssize_t add_size(PyObject *value, Py_ssize_t size, Py_ssize_t most, int levels)
{
    PyObject *key, *member;
    Py_ssize_t at = 0;

    if (PyUnicode_Check(value))
        return size + PyUnicode_GET_LENGTH(value);
    if (PyBytes_Check(value))
        return size + PyBytes_GET_SIZE(value);
    if (levels && PyDict_Check(value)) {
        size += VALUE_CHARS * PyDict_GET_SIZE(value);
        while (size <= most && PyDict_Next(value, &at, &key, &member))
            size = add_size(member, add_size(key, size, most, 0), most, levels - 1);
    }
    else if (levels && (PyList_Check(value) || PyTuple_Check(value))) {
        size += VALUE_CHARS * PySequence_Fast_GET_SIZE(value);
        for (; size <= most && at < PySequence_Fast_GET_SIZE(value); at++)
            size = add_size(PySequence_Fast_GET_ITEM(value, at), size, most, levels - 1);
    }
    return size;
}

static PyObject *size_of(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *value;
    Py_ssize_t most;

    if (!PyArg_ParseTuple(args, "On", &value, &most))
        return NULL;
    return PyLong_FromSsize_t(add_size(value, 0, most, MAX_LEVELS));
}

/* Whether `value` has at most that many levels, and takes no more steps than are `left`; -1 if `pause` raises.
 * The caller holds a reference to it, since others may change the containers during a pause.
 */
static int has_levels(PyObject *value, int levels, Py_ssize_t *left, PyObject *pause)
{
    int is_dict = PyDict_Check(value), has = levels > 0;
    PyObject *member;
    Py_ssize_t at = 0;

    if (--*left < 0)
        return 0;
    if (*left % STEPS_AT_ONCE == STEPS_AT_ONCE - 1) {
        PyObject *nothing = PyObject_CallNoArgs(pause);
        if (nothing == NULL)
            return -1;
        Py_DECREF(nothing);
    }
    if (!(is_dict || PyList_Check(value) || PyTuple_Check(value)))
        return 1;
    while (has > 0 && (is_dict ? PyDict_Next(value, &at, NULL, &member) : at < PySequence_Fast_GET_SIZE(value))) {
        if (!is_dict)
            member = PySequence_Fast_GET_ITEM(value, at), at++;
        Py_INCREF(member);
        has = has_levels(member, levels - 1, left, pause);
        Py_DECREF(member);
    }
    return has;
}

/* is_shallow(value, levels, steps, pause): True is sure. False may also mean that it has more members than `steps`.
 * Calls `pause` now and then.
 */
static PyObject *is_shallow(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *value, *pause;
    Py_ssize_t levels, steps;
    int has;

    if (!PyArg_ParseTuple(args, "OnnO", &value, &levels, &steps, &pause))
        return NULL;
    has = has_levels(value, (int)Py_MAX(0, Py_MIN(levels, MAX_LEVELS)), &steps, pause);
    return has < 0 ? NULL : PyBool_FromLong(has);
}

static traverseproc traverse_instance; /* of all classes that are written in Python */

/* One of a class that is written in Python. Those written in C may rely on the collector's seeing them. */
static int is_plain_instance(PyObject *value)
{
    PyTypeObject *base = Py_TYPE(value);

    if (base->tp_traverse != traverse_instance || !PyObject_IS_GC(value))
        return 0;
    while (base->tp_traverse == traverse_instance)
        base = base->tp_base;
    return base->tp_traverse == NULL || base == &PyDict_Type || base == &PyList_Type || base == &PyTuple_Type;
}

/* Not a tuple: the collector takes a hidden one for free of containers, and stops looking at whatever has it. */
static int can_hide(PyObject *value)
{
    return PyDict_CheckExact(value) || PyList_CheckExact(value) || PyAnySet_CheckExact(value)
        || is_plain_instance(value);
}

static int is_container(PyObject *value)
{
    return can_hide(value) || PyTuple_CheckExact(value);
}

/* Only what nobody else refers to: so each is met once, and nothing is touched that was there before the message. */
static int hide_member(PyObject *member, void *held)
{
    if (!is_container(member) || Py_REFCNT(member) != 1)
        return 0;
    if (PyList_Append(held, member) < 0)
        return -1;
    if (can_hide(member))
        PyObject_GC_UnTrack(member);
    return 0;
}

/* hide_members(held, start, stop): append the containers in those of held[start:stop] to the list `held`, and make the
 * garbage collector overlook them, and the list.
 */
static PyObject *hide_members(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *held;
    Py_ssize_t at, stop;

    if (!PyArg_ParseTuple(args, "O!nn", &PyList_Type, &held, &at, &stop))
        return NULL;
    PyObject_GC_UnTrack(held);
    for (at = Py_MAX(at, 0); at < Py_MIN(stop, PyList_GET_SIZE(held)); at++) {
        PyObject *container = PyList_GET_ITEM(held, at);
        if (is_container(container) && Py_TYPE(container)->tp_traverse(container, hide_member, held) < 0)
            return NULL;
    }
    Py_RETURN_NONE;
}

/* let_go(held, count, most): remove that many from the end of the list. The collector sees those again that live on.
 * Returns True, and stops, at one that would live on and is larger than `most`, unless that is 0.
 */
static PyObject *let_go(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *held;
    Py_ssize_t count, most;

    if (!PyArg_ParseTuple(args, "O!nn", &PyList_Type, &held, &count, &most))
        return NULL;
    for (; count > 0 && PyList_GET_SIZE(held) > 0; count--) {
        PyObject *last = PyList_GET_ITEM(held, PyList_GET_SIZE(held) - 1);
        if (Py_REFCNT(last) > 1 && most && add_size(last, 0, most, MAX_LEVELS) > most)
            Py_RETURN_TRUE;
        if (can_hide(last) && !PyObject_GC_IsTracked(last))
            PyObject_GC_Track(last); /* also one that is freed now, since its __del__ may keep it */
        Py_SET_SIZE(held, PyList_GET_SIZE(held) - 1);
        Py_DECREF(last);
    }
    Py_RETURN_FALSE;
}

static PyMethodDef METHODS[] = {
    {"hide_members", hide_members, METH_VARARGS, NULL},
    {"is_shallow", is_shallow, METH_VARARGS, NULL},
    {"let_go", let_go, METH_VARARGS, NULL},
    {"size_of", size_of, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef MODULE = {PyModuleDef_HEAD_INIT, "_values", NULL, -1, METHODS, NULL, NULL, NULL, NULL};

PyMODINIT_FUNC PyInit__values(void)
{
    PyObject *any = PyObject_CallFunction((PyObject *)&PyType_Type, "s(){}", "any");

    if (any == NULL)
        return NULL;
    traverse_instance = ((PyTypeObject *)any)->tp_traverse;
    Py_DECREF(any);
    return PyModule_Create(&MODULE);
}
