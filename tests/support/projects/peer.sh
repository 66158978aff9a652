#!/bin/sh
# The program of every container in a project that tests how services start.
#
#   peer serve    start, and then answer on port 8000
#   peer finish   start, and then exit with status 0
#   peer check    the health check
#
# Its start takes SECONDS_TO_START. It then needs the name RESOLVES, and an answer from CALLS. Without
# them, it exits if MISSING is "exit", and otherwise tries again. The health check needs an answer
# from the program itself, and from PEER.

calls() {
  case $(printf 'GET /cgi-bin/who HTTP/1.0\r\n\r\n' | nc -w 3 "$1" 8000 2>&1) in
    *answer=*) ;;
    *) echo "no answer from $1"; return 1 ;;
  esac
}

resolves() {
  case $(nslookup -type=a "$1." 2>&1) in
    *Name:*) ;;
    *) echo "no name $1"; return 1 ;;
  esac
}

if [ "$1" = check ]; then
  calls 127.0.0.1 && { [ -z "$PEER" ] || calls "$PEER"; }
  exit
fi

sleep "${SECONDS_TO_START:-0}"
until { [ -z "$RESOLVES" ] || resolves "$RESOLVES"; } && { [ -z "$CALLS" ] || calls "$CALLS"; }; do
  [ "$MISSING" != exit ] || exit 1
  sleep 2
done
[ "$1" = finish ] || exec httpd -f -p 8000 -h /www
