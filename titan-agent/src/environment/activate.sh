# shellcheck shell=sh
# Activates the conda environment in $TITAN_CONDA. A job's setup script sources this file, once per host.

# _titan_run_without_bash SCRIPT
# Runs a package's script in sh. After Bash's syntax, sh reports an error but often continues and succeeds.
_titan_run_without_bash() {
    _titan_errors=$(/bin/sh "$1" 2>&1 >/dev/null) && [ -z "$_titan_errors" ] && return
    printf '%s\n' "$_titan_errors" "the script may need Bash, which this host lacks: add 'bash' to the conda packages" >&2
    return 1
}

unset PYTHONHOME
# Python's packages in ~/.local would otherwise shadow those of the environment.
export PATH="$TITAN_CONDA/bin:$PATH" PYTHONNOUSERSITE=1
_titan_script=$TITAN_CONDA/.titan-activate-packages
_titan_shell=bash
if ! command -v bash >/dev/null; then
    _titan_run_without_bash "$_titan_script" || return
    _titan_shell=/bin/sh
fi
# sh prints the variables in a syntax that every shell reads. Without SSH_CLIENT, Bash does not read ~/.bashrc.
# shellcheck disable=SC2016 # The inner shell expands the variable.
_titan_exports=$(unset SSH_CLIENT && "$_titan_shell" -c '. "$0" >/dev/null; exec /bin/sh -c "export -p"' "$_titan_script") &&
    [ -n "$_titan_exports" ] && eval "$_titan_exports"
