# Reads the console blocks of a page as commands with their output, and compares that output with the real one.
# shellcheck shell=bash

# transcript_split PAGE DIRECTORY: creates a numbered directory for each command, with the files section, prompt, command and shown.
transcript_split() {
  mkdir -p "$2"
  awk -v to="$2" '
    function put(name, text) { print text >>(step "/" name); close(step "/" name) }
    /^```/ { is_console = $0 == "```console"; next }
    !is_console { if (sub(/^## /, "")) section = $0; next }
    is_document { put("command", $0); is_document = $0 != "END"; next }
    match($0, /^[a-z0-9]*\$ /) {
      step = sprintf("%s/%03d", to, ++count)
      system("mkdir \"" step "\" && touch \"" step "/shown\"")
      put("section", section)
      put("prompt", substr($0, 1, RLENGTH - 2))
      put("command", substr($0, RLENGTH + 1))
      is_document = /<<END/
      next
    }
    { put("shown", $0) }' "$1"
}

# Replaces what differs from run to run: times, ids, positions in the log, who won an election, and the widths of columns.
masked() {
  sed --regexp-extended '
    s/[0-9]{4}-[0-9]{2}-[0-9]{2}[T ][0-9:.]+(Z| UTC)?/TIME/g
    s/\b[0-9.]+ ?(ms|s|seconds?|minutes?)\b/DURATION/g
    s/[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\b[0-9a-f]{12,}\b/ID/g
    s|/[^ ]*/konsul-demo\.[A-Za-z0-9]+|DIRECTORY|g
    s/\b([Ii]ndex|[Tt]erm|node|user|TIME) +[0-9]+\b/\1 NUMBER/g
    s/^((present|set) [^ ]+) [0-9]+ /\1 NUMBER /
    s/^Leader +n[0-9] .*/Leader NODE/; s/follower of n[0-9]/follower of NODE/
    s/ +/ /g; s/ $//' "$1"
}

# is_as_shown STEP: returns whether the file `output` of the step is what the page shows. There, "…" stands for any text.
is_as_shown() {
  local pattern
  # A line with only this mark also stands for no line at all.
  pattern=$(masked "$1/shown" | sed 's/[][\\*?()|]/\\&/g')
  pattern=${pattern//…$'\n'/…}
  pattern=${pattern//$'\n'…/…}
  # shellcheck disable=SC2053 # a pattern
  [[ $(masked "$1/output") == ${pattern//…/*} ]] && return
  printf 'the page shows:\n%s\nbut the output is:\n%s\n' "$(<"$1/shown")" "$(<"$1/output")" >&2
  return 1
}
