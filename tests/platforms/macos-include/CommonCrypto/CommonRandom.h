// The part of this header of Apple's SDK that mimalloc uses. Zig lacks it.
#pragma once
#include <stddef.h>

int CCRandomGenerateBytes(void *bytes, size_t count);
