#!/bin/sh
# Installs a Windows Python under Wine, with the project's dependencies, into the given directory.
# DIRECTORY/run then takes the arguments of `python`. Needs wine, binutils, micromamba and uv.
set -eu
project=$(realpath "$(dirname "$0")/../../..")
version=${2:-3.14}
mkdir -p "$1"
cd "$1"

if [ ! -e python/python.exe ]; then
    CONDA_OVERRIDE_WIN=10 micromamba create --quiet --yes --root-prefix "$PWD/mamba" \
        --prefix "$PWD/python" --platform win-64 --channel conda-forge "python=$version"
fi
uv pip install --quiet --target python/Lib/site-packages --python-platform windows \
    --python-version "$version" --constraints "$project/constraints.txt" \
    --requirements "$project/pyproject.toml" --requirements "$project/tests/compatibility/windows/requirements.txt"
echo "Z:$project" > python/Lib/site-packages/project.pth

# Wine 8 crashes in these two, and the standard library can do without them.
rm -f python/DLLs/_wmi.pyd
echo 'import _winapi; vars(_winapi).pop("CopyFile2", None)' > python/Lib/site-packages/wine.pth

# Rust's standard library takes random bytes from a DLL that Wine 8 lacks. This stand-in only
# forwards that function to its predecessor, RtlGenRandom.
echo 'EXPORTS ProcessPrng = advapi32.SystemFunction036' > random.def
objcopy --input-target binary --output-target pe-x86-64 --binary-architecture i386:x86-64 \
    random.def random.o
ld -m i386pep --dll --entry 0 --output python/bcryptprimitives.dll random.def random.o

# Microsoft's C runtime, which came with Python, takes precedence over Wine's imitation.
cat > environment <<END
export WINEPREFIX="$PWD/wine" WINEDEBUG=-all WINEPATH="Z:$PWD/python/Library/bin"
export WINEDLLOVERRIDES="ucrtbase=n,b;mscoree,mshtml=" LC_ALL=C.UTF-8
END
cat > run <<END
#!/bin/sh
. "$PWD/environment"
exec wine "$PWD/python/python.exe" "\$@"
END
chmod +x run
. ./environment
wine winecfg -v win10
