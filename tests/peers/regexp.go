// Matches expressions against strings with Go's regexp, for tests/interop/patterns.rs.
//
// Reads the JSON file {"Expressions": […], "Texts": […]} that its argument names. For each
// invalid expression, prints null. For each valid one, prints the first match and its groups in each text.
package main

import (
	"encoding/json"
	"log"
	"os"
	"regexp"
)

func main() {
	var input struct{ Expressions, Texts []string }
	content, err := os.ReadFile(os.Args[1])
	if err == nil {
		err = json.Unmarshal(content, &input)
	}
	if err != nil {
		log.Fatal(err)
	}
	results := make([][][]string, len(input.Expressions))
	for i, expression := range input.Expressions {
		if compiled, err := regexp.Compile(expression); err == nil {
			for _, text := range input.Texts {
				results[i] = append(results[i], append([]string{}, compiled.FindStringSubmatch(text)...))
			}
		}
	}
	if err := json.NewEncoder(os.Stdout).Encode(results); err != nil {
		log.Fatal(err)
	}
}
