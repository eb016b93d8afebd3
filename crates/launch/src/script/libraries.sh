# shellcheck shell=sh disable=SC2154 # script.rs and the other files assign the variables.
# Functions for a dynamically linked agent, which may not run with the host's libraries. Follows install.sh, and is sent
# only if there is such an agent.
#
# Parameters:
#   _titan_libraries     a list of quoted words: INDEX NAME HASH SIZE for each library and for the dynamic loader
#   _titan_check_arg     the argument that makes the agent check itself and exit
#   _titan_check_passed  what the agent prints if the check passes

# passes_self_check COMMAND...
# Succeeds if the agent works when COMMAND starts it.
passes_self_check() {
    { [ "$("$@" agent "$_titan_check_arg" </dev/null)" = "$_titan_check_passed" ]; } 2>/dev/null
}

# install_libraries
# Requests the libraries and installs them in _titan_lib_dir. Exits on failure.
install_libraries() {
    _titan_temp=$_titan_dir/$_titan_temp_name
    eval "set -- $_titan_libraries"
    while [ $# -gt 0 ]; do
        { mkdir -p "$_titan_lib_dir" && printf '' >"$_titan_temp" && chmod 700 "$_titan_temp"; } 2>/dev/null ||
            give_up "cannot install the agent's libraries in $_titan_dir"
        say library "$_titan_encoding" "$1"
        install_upload "$_titan_lib_dir/$2" "$3" "$4"
        shift 4
    done
}
