// `save WAY SOURCE TARGET` saves a file in one of the ways that are usual in Go.
package main

import (
	"io"
	"os"
	"path/filepath"
)

func must[T any](result T, err error) T {
	if err != nil {
		panic(err)
	}
	return result
}

func main() {
	way, source, target := os.Args[1], os.Args[2], os.Args[3]
	switch way {
	case "write":
		must(0, os.WriteFile(target, must(os.ReadFile(source)), 0o644))
	case "copy":
		file := must(os.Create(target))
		must(io.Copy(file, must(os.Open(source))))
		must(0, file.Close())
	case "rename":
		file := must(os.CreateTemp(filepath.Dir(target), ""))
		must(file.Write(must(os.ReadFile(source))))
		must(0, file.Chmod(0o644))
		must(0, file.Sync())
		must(0, file.Close())
		must(0, os.Rename(file.Name(), target))
	}
}
