/* bin/discovery and bin/discovery-cni of the bundle. Run this file as a Python program, with the Python of its version.
 *
 * bundle.py defines NAME and VERSION, and appends launcher.py as a ZIP archive, which Python can run.
 * A shell script would not do: a shell drops variables such as spring.profiles.active, which `discovery run` must pass on.
 *
 * This is C23, as far as Debian 12's cross compiler for arm64 knows it: that GCC 12 needs -std=gnu2x, and has no nullptr.
 * Avoid scanf and strtol, whose C23 versions need glibc 2.38. The bundle must run with glibc 2.34.
 */
#include <limits.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

int main(int argc, char **argv) {
    char root[PATH_MAX] = "", python[2 * PATH_MAX], program[2 * PATH_MAX];
    if (readlink("/proc/self/exe", root, sizeof root - 1) < 0) {
        perror("error: " NAME " needs /proc to find its files: /proc/self/exe");
        return 127;
    }
    for (int level = 0; level < 2 && strrchr(root, '/'); level++)
        *strrchr(root, '/') = '\0';
    snprintf(python, sizeof python, "%s/versions/" VERSION "/bin/python", root);
    snprintf(program, sizeof program, "%s/bin/" NAME, root);

    char *arguments[argc + 4];
    int count = 0;
    arguments[count++] = python;
    arguments[count++] = "-I";
    arguments[count++] = program;
    for (int index = 1; index < argc; index++)
        arguments[count++] = argv[index];
    arguments[count] = NULL;
    execv(python, arguments);
    fprintf(stderr, "error: cannot run %s: %m; link to " NAME " instead of copying it, or install it again\n", python);
    return 127;
}
