// The part of this header of Apple's SDK that mimalloc uses. Zig lacks it.
#pragma once

enum { kCCSuccess = 0 };
