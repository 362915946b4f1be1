"""What a result depends on outside the program: files, the environment and URLs.

These terms are used throughout the package:

- A *run* is one execution of the user's function, after a miss. Its `Watch` collects what it uses.
- A result's trace is the list of its inputs and their states. It is stored with the result.
- A *path* is absolute, with symbolic links resolved. A *name* is a path as the run spelled it.
- *Native code*, such as that of Polars, opens files without Python's knowledge. So do other
  processes. Their files can only be inferred from the strings in the call.
- A *listing* is a directory and a glob. A *template* is an f-string, with ``{}`` for each field.
- A *memoized function* is a function of the user's under `functools.cache`.

While the function runs:

    patches        installs the audit hook and the wrappers, such as `path_wrappers`
    targets        the functions that those wrap
    job_wrappers   sees the work that is sent to other threads and processes
    events         interprets what they report, with the help of `callers`
    executed_code  sees which of the user's functions run
    watching       collects that for each run
    active_watches knows for which runs a thread or task works
    earlier_runs   remembers the settings that a library has read only once
    kept_files     remembers the files that a library has found by itself, and may keep
    template_context  sees the variables that Flask supplies to a template
    seeds          detects that a global random generator was seeded
    workers        detects worker processes, which cannot be watched

After the run:

    native_readers tells whether the run may have read files unseen
    worker_inputs  finds the source files that its workers import
    value_strings  finds the strings in its arguments and variables
    named_files    finds the files that those strings name, which native code may read unseen
    name_index     does the same for the many strings of a table or a text
    name_filter    first rules out most of those strings
    names_in_files finds the files that other files name
    spelled_paths  finds the existing paths in a text of unknown syntax and encoding
    passed_paths   tells which paths below a named folder the run has really used
    databases      finds the files behind an engine, a connection or a view
    folders        lists the files below a named folder
    file_rules     decides which of all those files the result depends on
    file_choices   tells which files of a folder the run has chosen
    file_changes   tells which files the run has written
    reader_calls   tells which files the code can only have read
    private_names  decides which names of missing files may be stored
    environment    decides which environment variables matter
    library_variables  does the same for the variables of libraries
    doubles        lists the mocks and patches that tests have put in place
    outputs        finds the written files that a pickled result names
    result_paths   finds the paths in a result that are private to this checkout
    recording      turns all of these into inputs, with their states
    relocation     decides where another checkout has to look for each file

At a hit:

    traces         defines the stored list of a result's inputs
    input_checks   compares those inputs with their current states
    files          reads the state of a path, by way of `file_hashes`
    secret_hashes  hashes tokens and passwords, so that no reader can guess them
    generators     reads and restores the states of the global random generators
    memo_values    hashes the values that memoized functions hold
    depends_on     implements the option of that name
    urls           asks a web server for the version of a URL's content
"""
