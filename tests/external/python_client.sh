#!/usr/bin/env bash
# Lets openapi-python-client make a client of docs/reference/openapi.json, and uses it with a real node that wants tokens.
#
# Needs the program (ONCEKEY=…, else target/debug/oncekey), and the packages of requirements.txt on the path.
set -euo pipefail
cd "$(dirname "$0")/../.."
. tests/external/node.sh

# The generator warns of each operation or schema that it leaves out.
openapi-python-client generate --path docs/reference/openapi.json --fail-on-warning --meta none --output-path "$folder/oncekey_client"

"$program" token key --dir "$folder/issuer" > "$folder/printed"
start tokens "issuer = \"oncekey-dev\"
audience = \"oncekey\"
jwks_file = \"$folder/issuer/jwks.json\"
devices = \"token\""
token() { "$program" token mint --key "$folder/issuer/issuer.jwk" "$@"; }
PYTHONPATH=$folder python3 tests/external/python_client.py "http://127.0.0.1:$public" "http://127.0.0.1:$admin" \
  "$(token --user @bob:example.org --device 1)" "$(token --user alice)"
